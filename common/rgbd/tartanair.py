"""TartanAir: flights through rendered scenes, with depth and poses."""

from functools import partial
from itertools import product
from pathlib import Path

import numpy as np
from scipy.spatial.transform import Rotation

from ..files import storage
from ..files.depth import map_matrix
from ..files.images import read_image
from ..files.index import Listing
from ..files.storage import list_files, list_folders, until_changed
from ..files.tables import read_table
from .frames import Frame, Reader


class TartanAir(Reader):
    """Reads the layout ENV/{Easy,Hard}/P000/{image_left,depth_left,pose_left.txt}.

    ENV may be doubled, as in ENV/ENV/Easy. Images are 640x480 or downscaled from that. Depth is in
    metres.
    """

    sought = "TartanAir sequence ENV/Easy/P000 or ENV/ENV/Easy/P000"
    image_folder = "image_left"
    sky_depth = 10000.0

    def __init__(self, root: str | Path):
        super().__init__(root, "tartanair")

    def find(self) -> Listing:
        levels, folders = [], []
        for scene, level in product(list_folders(self.root), ("Easy", "Hard")):
            doubled = self.root / scene / scene / level
            single = self.root / scene / level
            levels += [doubled, single]
            folders += _flights_in(doubled)
            for flight in _flights_in(single) if scene != "val" else ():
                if not storage.is_dir(flight / "image_left"):
                    levels.append(flight)  # watched, as its images may be unpacked later
                elif not storage.is_dir(doubled / flight.name):
                    folders.append(flight)
        lines, watched = self.look_into(folders, "image_left")
        return lines, [*levels, *watched]

    def frames_in(self, folder: Path) -> tuple[list[int], list[str]]:
        images = [name for name in list_files(folder / "image_left") if name.endswith("_left.png")]
        return list(range(len(images))), []

    def inputs(self, item: int, number: int) -> list[Path]:
        maps = f"image_left/{number:06d}_left.png", f"depth_left/{number:06d}_left_depth.npy"
        return [self.sequences[item] / file for file in (*maps, "pose_left.txt")]

    def frame(self, item: int, number: int) -> Frame:
        image_file, depth_file, pose_file = self.inputs(item, number)
        poses = load_tartanair_poses(pose_file)
        if number >= len(poses):
            raise ValueError(f"{pose_file} has {len(poses)} lines, none for frame {number}")
        image = read_image(image_file, oriented=False)
        depth = map_matrix(depth_file)
        scale = image.shape[1] / 640
        intrinsics = np.diag([scale, scale, 1]) @ [[320, 0, 320.5], [0, 320, 240.5], [0, 0, 1]]
        intrinsics[:2, 2] -= 0.5
        return Frame(image, depth, intrinsics, poses[number])


def _flights_in(level: Path) -> list[Path]:
    return [level / name for name in list_folders(level) if name.startswith("P")]


@partial(until_changed, size=512)
def load_tartanair_poses(path: Path) -> np.ndarray:
    return tartanair_poses(read_table(path, columns=7))


def tartanair_poses(rows: np.ndarray) -> np.ndarray:
    """Converts rows (n, 7) of tx ty tz qx qy qz qw to poses (n, 4, 4) in OpenCV's axes.

    The rows use TartanAir's north-east-down axes.
    """
    poses = np.tile(np.eye(4), (len(rows), 1, 1))
    poses[:, :3, :3] = Rotation.from_quat(rows[:, [4, 5, 3, 6]]).as_matrix()
    poses[:, :3, 3] = rows[:, [1, 2, 0]]
    return poses
