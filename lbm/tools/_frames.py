"""The frames of a source video, which `data.py convert` decodes only when it needs them."""

from collections.abc import Iterator
from pathlib import Path

import cv2
import numpy as np

from common.bars import progress_bar
from common.images import read_image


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
    """Returns the images `names` in `folder` as `Frames`, which are decoded on demand.

    Decodes each image once now, so that a bad video fails before anything is written.
    """
    paths = [folder / name for name in names]
    bar = progress_bar(paths, f"read {folder.parent.name}", unit="frame", leave=False)
    sizes = {read_image(path).shape[:2] for path in bar}
    if len(sizes) != 1:
        raise ValueError(f"{folder}: the images differ in size: {sorted(sizes)}")
    return Frames(paths, sizes.pop())
