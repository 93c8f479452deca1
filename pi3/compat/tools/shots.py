"""Helpers for readers of captures in released versions. Today's readers return a `Frame`."""

from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import cv2
import numpy as np
from scipy.spatial.transform import Rotation

from common.files.depth import fit_depth as resize_depth
from common.files.images import read_image
from common.files.tables import Camera, pinhole
from common.sets.folders import read_view

from ..nets.geometry import scale_intrinsics


class Shot(NamedTuple):
    """A frame of a capture."""

    name: str
    image: np.ndarray  # (H, W, 3) uint8 RGB
    depth: np.ndarray  # (h, w) float32 along z, 0: unknown; of the image's field of view
    intrinsics: np.ndarray  # (3, 3) of the image, pixel centres at whole numbers
    pose: np.ndarray  # (4, 4) camera-to-world, OpenCV's axes, in the unit of the depth


def each(read: Callable[[Any], Shot], frames: Iterable[Any]) -> Iterator[Shot | Exception]:
    """read(frame) of all frames, or the error of one that cannot be read."""
    for frame in frames:
        try:
            yield read(frame)
        except (OSError, ValueError) as error:
            yield error


def read_photo(path: Path, size: tuple[int, int] | None = None) -> np.ndarray:
    """The image of `read_view`. size: (width, height) that its camera is for, if that is known."""
    if size is None:
        return read_image(path, oriented=False)
    return read_view(path, Camera(pinhole(1, 1, 0, 0), np.zeros(0), size))[0]


def shrink(image: np.ndarray, K: np.ndarray, side: int) -> tuple[np.ndarray, np.ndarray]:
    """An image and its intrinsics, the longer side at most `side`."""
    height, width = image.shape[:2]
    factor = side / max(height, width)
    if factor >= 1:
        return image, K
    size = (round(width * factor), round(height * factor))
    smaller = cv2.resize(image, size, interpolation=cv2.INTER_AREA)
    return smaller, scale_intrinsics(K, size[0] / width, size[1] / height)


def fit_depth(depth: np.ndarray, shape: tuple[int, ...]) -> np.ndarray:
    """A float32 depth map with the height and width of an image."""
    return resize_depth(depth.astype(np.float32), shape)


def rotation(w: float, x: float, y: float, z: float) -> np.ndarray:
    """The matrix (3, 3) of a quaternion."""
    return Rotation.from_quat([x, y, z, w]).as_matrix()


def make_pose(R: np.ndarray, t: np.ndarray | list[float]) -> np.ndarray:
    pose = np.eye(4)
    pose[:3, :3] = R
    pose[:3, 3] = t
    return pose
