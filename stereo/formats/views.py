"""Reading the two images of a pair, which is all that infer.py needs of readers.py."""

from collections.abc import Sequence

import numpy as np

from common.images import read_image

from .layouts import Pair


def read_views(pair: Pair) -> tuple[np.ndarray, np.ndarray]:
    """Both images, (H, W, 3) uint8 RGB, the right one moved by the pair's x_offset."""
    if hasattr(pair, "views"):  # a `UserPair`
        left, right = pair.views()  # pyright: ignore[reportAttributeAccessIssue]
    else:
        left = read_image(pair.left, beside=pair.right)
        right = read_image(pair.right, beside=pair.left)
    if left.shape != right.shape:
        sizes = f"{size_of(right)}, but the left image is {size_of(left)}"
        raise ValueError(f"{pair.right}: {sizes}: rectified images must have the same size")
    return left, move_left(right, pair.x_offset)


def move_left(image: np.ndarray, pixels: int) -> np.ndarray:
    """An image (H, W, 3) or map (H, W) moved to the left; its last column fills the rest."""
    if not pixels:
        return image
    columns = np.arange(pixels, image.shape[1] + pixels).clip(max=image.shape[1] - 1)
    return np.ascontiguousarray(image[:, columns])


def size_of(image: np.ndarray) -> str:
    return f"{image.shape[1]}x{image.shape[0]}"


def spread(pairs: Sequence[Pair], count: int) -> Sequence[Pair]:
    """Up to `count` pairs, evenly from the whole list."""
    return pairs[:: max(1, -(-len(pairs) // count))]
