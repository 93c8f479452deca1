"""Base class and helpers for benchmark readers, which describe each frame by a list of files."""

import os
from bisect import bisect_left
from pathlib import Path

import numpy as np

from common.files import storage
from common.files.cameras import pinhole
from common.files.index import InScenes, Listing
from common.rgbd.frames import Frame

from .. import sampling


class ListedFrames(sampling.Reader):
    """Base class for sequences whose frames are numbered from 0.

    Frames with a missing file are skipped, and so are sequences with fewer than `fewest` usable
    frames. A subclass implements

    folders()             the sequences
    files_in(folder)      the files of each frame of a sequence
    frame(item, number)   a `Frame`, made of `files(item, number)`
    """

    choose = staticmethod(sampling.video_frames)

    def __init__(self, root: str | Path, split: str = "train", fewest: int = 2):
        self.split = split
        self.fewest = fewest
        super().__init__(root, f"{type(self).__name__.lower()}_{split}")
        if not self.sequences:
            raise FileNotFoundError(self.left_out)

    def folders(self) -> list[Path]:
        raise NotImplementedError

    def files_in(self, folder: Path) -> list[list[Path]]:
        raise NotImplementedError

    def split_lists(self) -> list[Path]:
        """Returns the files or folders that list the split's sequences, or [] if there are none."""
        return []

    def subfolders(self, *parts: str) -> list[Path]:
        """Returns the subfolders of the root, or of root/`parts`."""
        above = self.root.joinpath(*parts)
        return [above / name for name in storage.list_folders(above)]

    def find(self) -> Listing:
        folders = self.folders()
        lines, watched = self.look_into(folders, ".")
        firsts = [files for folder in folders for files in self.files_in(folder)[:1]]
        parts = InScenes(file.parent for files in firsts for file in files)
        return lines, [*watched, *self.split_lists(), parts]

    def frames_in(self, folder: Path) -> tuple[list, list[str]]:
        """Returns (number, file names) of each usable frame, and a message for each other frame."""
        usable = []
        faults = []
        for number, files in enumerate(self.files_in(folder)):
            missing = [file for file in files if not storage.is_file(file)]
            if missing:
                faults.append(f"{missing[0]}: no such file")
            else:
                names = [Path(os.path.relpath(file, self.root)).as_posix() for file in files]
                usable.append((number, names))
        return usable, faults

    def numbers(self, item: int) -> list[int]:
        return [number for number, _ in self.usable(item)]

    def every_frame(self, item: int) -> list[int]:
        return list(range(len(self.files_in(self.sequences[item]))))

    def frame_files(self, item: int) -> list[list[str]]:
        return [[f"{self.root}/{name}" for name in names] for _, names in self.usable(item)]

    def files(self, item: int, number: int) -> list[Path]:
        usable = self.usable(item)
        place = bisect_left(usable, number, key=lambda frame: frame[0])
        return [self.root / name for name in dict(usable[place : place + 1])[number]]


def vga_camera(focal: float, width: int) -> np.ndarray:
    """Returns intrinsics for 640 x 480 images, principal point (320, 240), scaled to `width`."""
    scale = width / 640
    return pinhole(focal * scale, focal * scale, 320 * scale, 240 * scale)


def without_depth(image: np.ndarray, intrinsics: np.ndarray, pose: np.ndarray) -> Frame:
    """A frame whose depth is unknown everywhere."""
    return Frame(image, np.zeros(image.shape[:2], np.float32), intrinsics, pose)
