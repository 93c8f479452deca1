"""Reads the two images of a pair, for readers.py and for infer.py, which needs no more."""

import numpy as np

from common.files.images import read_image

from .layouts import Pair


def read_views(pair: Pair) -> tuple[np.ndarray, np.ndarray]:
    """Returns both images, (H, W, 3) uint8 RGB. The right one is shifted left by `x_offset`."""
    if hasattr(pair, "views"):  # a `UserPair`
        left, right = pair.views()  # pyright: ignore[reportAttributeAccessIssue]
    else:
        left = read_image(pair.left, beside=pair.right)
        right = read_image(pair.right, beside=pair.left)
    if left.shape != right.shape:
        sizes = f"{size_of(right)}, but the left image is {size_of(left)}"
        raise ValueError(f"{pair.right}: {sizes}: rectified images must have the same size")
    return left, with_offset(right, pair.x_offset)


def with_offset(right: np.ndarray, x_offset: int) -> np.ndarray:
    """`move_left` for a right image. Raises ValueError if that would cut off half of it."""
    if 2 * x_offset > right.shape[1]:
        fault = f"an x_offset of {x_offset} px is over half the width of {size_of(right)} images"
        raise ValueError(f"{fault}: it must be only as large as the most negative disparity")
    return move_left(right, x_offset)


def move_left(image: np.ndarray, pixels: int) -> np.ndarray:
    """Shifts an image (H, W, 3) or map (H, W) left by `pixels`, repeating its last column."""
    if not pixels:
        return image
    columns = np.arange(pixels, image.shape[1] + pixels).clip(max=image.shape[1] - 1)
    return np.ascontiguousarray(image[:, columns])


def size_of(image: np.ndarray) -> str:
    return f"{image.shape[1]}x{image.shape[0]}"
