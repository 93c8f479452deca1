"""RealEstate10K: cameras in {train,test}/SEQUENCE.txt, frames in SEQUENCE/images/0000.png.

There is one extracted video frame for each camera line, and no depth.
"""

from pathlib import Path

import numpy as np

from common.files import storage
from common.files.cameras import pinhole
from common.files.disk import blame
from common.files.frames import list_frames
from common.files.images import read_image
from common.files.storage import until_changed
from common.rgbd.frames import Frame

from .listed import ListedFrames, without_depth


class RealEstate10K(ListedFrames):
    """Videos of houses, with poses at an arbitrary scale."""

    sought = "RealEstate10K camera file (train/SEQUENCE.txt or test/SEQUENCE.txt)"
    has_normals = False
    metres = False

    def has_depth(self, item: int) -> bool:
        return False

    def folders(self) -> list[Path]:
        return [self.root / file.stem for file in list_frames(self.root / self.split, (".txt",))]

    def split_lists(self) -> list[Path]:
        return [self.root / self.split]

    def camera_file(self, folder: Path) -> Path:
        return self.root / self.split / f"{folder.name}.txt"

    def files_in(self, folder: Path) -> list[list[Path]]:
        count = len(camera_lines(self.camera_file(folder)))
        images = list_frames(folder / "images")
        if len(images) != count:  # frames are missing, so match them to cameras by file number
            images = [folder / "images" / f"{i:04d}.png" for i in range(count)]
        return [[image] for image in images]

    def frame(self, item: int, number: int) -> Frame:
        image = read_image(self.files(item, number)[0], oriented=False)
        height, width = image.shape[:2]
        path = self.camera_file(self.sequences[item])
        with blame(path, f"no camera for frame {number}"):
            numbers = np.array(camera_lines(path)[number].split(), float)
            world_to_camera = np.vstack([numbers[7:].reshape(3, 4), [0, 0, 0, 1]])
        fx, fy, cx, cy = numbers[1:5]  # normalized by the image size, origin at the image corner
        intrinsics = pinhole(fx * width, fy * height, cx * width - 0.5, cy * height - 0.5)
        return without_depth(image, intrinsics, np.linalg.inv(world_to_camera))


@until_changed
def camera_lines(path: Path) -> list[str]:
    """Returns the camera line of each frame, skipping the first line, which is the video's URL."""
    return storage.read_text(path).strip().splitlines()[1:]
