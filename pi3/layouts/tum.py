"""Reads images and poses, but no depth, from TUM's RGB-D sequences as downloaded.

A sequence is rgbd_dataset_freiburg3_NAME/{rgb/, rgb.txt, groundtruth.txt}. To train with depth,
use `tools/data.py convert`.
"""

from functools import partial
from pathlib import Path

import numpy as np

from common.files import storage
from common.files.cameras import pinhole
from common.files.disk import blame, safe_join
from common.files.frames import list_frames
from common.files.images import read_image
from common.files.storage import until_changed
from common.files.tables import read_table
from common.rgbd.frames import Frame

from ..colmap import make_pose
from .listed import ListedFrames, without_depth

# Published calibrations of TUM's colour cameras: fx, fy, cx, cy; k1, k2, p1, p2, k3 of OpenCV.
FREIBURG = {
    "1": ((517.3, 516.5, 318.6, 255.3), (0.2624, -0.9531, -0.0054, 0.0026, 1.1633)),
    "2": ((520.9, 521.0, 325.1, 249.7), (0.2312, -0.7849, -0.0033, -0.0001, 0.9172)),
    "3": ((535.4, 539.2, 320.1, 247.6), (0.0, 0.0, 0.0, 0.0, 0.0)),
}
LIMIT = 0.02  # largest time difference between an image and its pose, in seconds


class TUM(ListedFrames):
    """The freiburg3 sequences, whose camera has no distortion. Uses only images with a pose."""

    sought = "TUM sequence rgbd_dataset_freiburg3_NAME with groundtruth.txt"

    def folders(self) -> list[Path]:
        third = [folder for folder in self.subfolders() if "freiburg3" in folder.name]
        return [folder for folder in third if storage.is_file(folder / "groundtruth.txt")]

    def files_in(self, folder: Path) -> list[list[Path]]:
        return [[image] for image, _ in posed_images(folder)]

    def frame(self, item: int, number: int) -> Frame:
        image, row = posed_images(self.sequences[item])[number]
        pose = make_pose(row[1:4], row[4:])
        return without_depth(read_image(image, oriented=False), pinhole(*FREIBURG["3"][0]), pose)


def _listings(folder: Path) -> list[Path]:
    return [folder / name for name in ("groundtruth.txt", "rgb.txt", "rgb")]


@partial(until_changed, files=_listings, size=16)
def posed_images(folder: Path) -> list[tuple[Path, np.ndarray]]:
    """Returns (image, groundtruth.txt row) pairs, sorted by time.

    A row is time, tx ty tz, qx qy qz qw.
    """
    rows = read_table(folder / "groundtruth.txt", 8)
    with blame(folder, "images must be named by their time in seconds"):
        images = {float(image.stem): image for image in list_images(folder)}
    times = sorted(images)
    pairs = associate(np.array(times), rows[:, 0])
    return [(images[times[image]], rows[pose]) for image, pose in sorted(pairs.items())]


def list_images(folder: Path) -> list[Path]:
    """Returns the images listed in rgb.txt, or all images in rgb/ if there is no such file.

    Using rgb.txt ensures that a missing image is noticed.
    """
    if not storage.is_file(folder / "rgb.txt"):
        return list_frames(folder / "rgb")
    lines = storage.read_text(folder / "rgb.txt").splitlines()
    return [safe_join(folder, line.split()[1]) for line in lines if line[:1].isdigit()]


def associate(first: np.ndarray, second: np.ndarray) -> dict[int, int]:
    """Matches timestamps one to one, closest pairs first, if they are less than LIMIT apart.

    Returns {index in `first`: index in `second`}.
    """
    order = np.argsort(second)
    windows = np.searchsorted(second[order], first[:, None] + [-2 * LIMIT, 2 * LIMIT])
    near = [(i, j) for i, (low, high) in enumerate(windows) for j in order[low:high].tolist()]
    candidates = sorted((abs(first[i] - second[j]), i, j) for i, j in near)
    pairs = {}
    taken = set()
    for gap, i, j in candidates:
        if gap < LIMIT and i not in pairs and j not in taken:
            pairs[i] = j
            taken.add(j)
    return pairs
