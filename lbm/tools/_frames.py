"""The frames of a source video, which `data.py convert` decodes only when it needs them."""

from collections.abc import Iterator
from pathlib import Path

import cv2
import numpy as np

from common.bars import progress_bar
from common.files.images import read_image


class Frames:
    """A lazy stand-in for a (T, H, W, 3) uint8 array that supports only slicing and iteration."""

    def __init__(self, paths: list[Path], size: tuple[int, ...]) -> None:
        self.paths = paths
        self.shape = (len(paths), *size, 3)

    def __len__(self) -> int:
        return len(self.paths)

    def __getitem__(self, part: slice) -> "Frames":
        return Frames(self.paths[part], self.shape[1:3])

    def __iter__(self) -> Iterator[np.ndarray]:
        return map(read_image, self.paths)

    def png(self, number: int) -> bytes:
        return png_of(read_image(self.paths[number]))


def png_of(image: np.ndarray) -> bytes:
    """Returns the PNG bytes that `write_image` would write for `image`."""
    return cv2.imencode(".png", cv2.cvtColor(image, cv2.COLOR_RGB2BGR))[1].tobytes()


def open_frames(folder: Path, names: list[str]) -> Frames:
    """Returns the images `names` in `folder` as `Frames`, which are decoded on demand."""
    if not names:
        raise ValueError(f"{folder}: tracks.npz lists no frames")
    paths = [folder / name for name in names]
    return Frames(paths, read_image(paths[0]).shape[:2])


def check_frames(folder: Path, video: Frames) -> None:
    """Decodes each image of the source `folder`, so that a bad video fails before it is written."""
    bar = progress_bar(video, f"read {folder.name}", len(video), unit="frame", leave=False)
    sizes = {image.shape[:2] for image in bar}
    if len(sizes) != 1:
        raise ValueError(f"{folder / 'frames'}: the images differ in size: {sorted(sizes)}")
