"""Augmentations of stereo pairs: where a crop comes from, and its colours. Numpy and OpenCV.

A crop is described by a 2x3 matrix that maps its pixels (x, y) to those of the source, both counted
from 0 at the centre of the first pixel. Both views go through the same horizontal map: matches stay
in their row, and disparities scale with the width.
"""

import cv2
import numpy as np
from numpy.random import Generator

# Ranges of factors by which colours change; of the hue, of turns
KINDS = ("brightness", "contrast", "saturation", "hue", "gamma")
MILD = (0.8, 1.2), (0.8, 1.2), (0, 1.4), (-0.05, 0.05), (0.8, 1.2)
RAFT = (0.6, 1.4), (0.6, 1.4), (0, 1.4), (-0.5 / np.pi, 0.5 / np.pi)
RAFT_SPARSE = (0.7, 1.3), (0.7, 1.3), (0.7, 1.3), (-0.3 / np.pi, 0.3 / np.pi)
PRESETS = {"mild": MILD, "raft": RAFT, "raft_sparse": RAFT_SPARSE}
JITTER = {name: dict(zip(KINDS, ranges, strict=False)) for name, ranges in PRESETS.items()}
LEVELS = np.arange(256, dtype=np.float32)


def draw_scale(
    rng: Generator, source: tuple[int, int], crop: tuple[int, int], stretch: bool, sparse: bool
) -> tuple[float, float]:
    """Magnification (x, y) of a source (H, W) that covers a crop (h, w). stretch: RAFT-Stereo's,
    2^U(-0.2, 0.4), and mostly each axis by another 2^U(-0.2, 0.2), but not of sparse disparities.
    """
    mostly = rng.random() < 0.8
    if not stretch or (sparse and not mostly):
        fitting = max(crop[0] / source[0], crop[1] / source[1], 1.0)
        return fitting, fitting
    scale_x = scale_y = 2 ** rng.uniform(-0.2, 0.4)
    if mostly and not sparse:
        scale_x *= 2 ** rng.uniform(-0.2, 0.2)
        scale_y *= 2 ** rng.uniform(-0.2, 0.2)
    least = max((crop[0] + 8) / source[0], (crop[1] + 8) / source[1])
    return max(scale_x, least), max(scale_y, least)


def draw_crop(
    rng: Generator,
    source: tuple[int, int],
    crop: tuple[int, int],
    scale: tuple[float, float],
    mirror: bool = False,
    upside_down: bool = False,
    middle: bool = False,
) -> np.ndarray:
    """The matrix of a crop (h, w) of a source (H, W), magnified by (x, y), at a random place."""
    free_x = round(source[1] * scale[0]) - crop[1]
    free_y = round(source[0] * scale[1]) - crop[0]
    x = free_x // 2 if middle else rng.integers(free_x + 1)
    y = free_y // 2 if middle else rng.integers(free_y + 1)
    row_x = [1 / scale[0], 0, (x + 0.5) / scale[0] - 0.5]
    row_y = [0, 1 / scale[1], (y + 0.5) / scale[1] - 0.5]
    matrix = np.array([row_x, row_y])
    if mirror:
        matrix[0] = [-matrix[0, 0], 0, source[1] - 1 - matrix[0, 2]]
    if upside_down:
        matrix[1] = [0, -matrix[1, 1], source[0] - 1 - matrix[1, 2]]
    return matrix


def misalign(matrix: np.ndarray, rows: float, degrees: float, width: int) -> np.ndarray:
    """The matrix of a right view that is some rows too low and turned about its middle."""
    slope = np.tan(np.radians(degrees))
    moved = matrix.copy()  # columns stay, as disparities depend on them
    moved[1, 0] = matrix[1, 1] * slope
    moved[1, 2] += matrix[1, 1] * (rows - slope * (width - 1) / 2)
    return moved


def cut_image(image: np.ndarray, matrix: np.ndarray, crop: tuple[int, int]) -> np.ndarray:
    """The crop (h, w, 3) of an image (H, W, 3) uint8, interpolated."""
    flags = cv2.INTER_LINEAR | cv2.WARP_INVERSE_MAP
    return cv2.warpAffine(image, matrix, crop[::-1], flags=flags, borderMode=cv2.BORDER_REPLICATE)


def cut_disparity(disparity: np.ndarray, matrix: np.ndarray, crop: tuple[int, int]) -> np.ndarray:
    """The crop (h, w) of disparities, by the nearest: a mean over an edge belongs to no surface."""
    x = np.rint(matrix[0, 0] * np.arange(crop[1]) + matrix[0, 2]).astype(int)
    y = np.rint(matrix[1, 1] * np.arange(crop[0]) + matrix[1, 2]).astype(int)
    x = x.clip(0, disparity.shape[1] - 1)
    y = y.clip(0, disparity.shape[0] - 1)
    return disparity[y[:, None], x] / np.float32(abs(matrix[0, 0]))


def move_points(disparity: np.ndarray, matrix: np.ndarray, crop: tuple[int, int]) -> np.ndarray:
    """The same for sparse disparities, each of which goes to one pixel; the nearer surface wins."""
    y, x = np.nonzero(disparity)
    value = disparity[y, x] / np.float32(abs(matrix[0, 0]))
    x = np.rint((x - matrix[0, 2]) / matrix[0, 0]).astype(int)
    y = np.rint((y - matrix[1, 2]) / matrix[1, 1]).astype(int)
    inside = (x >= 0) & (x < crop[1]) & (y >= 0) & (y < crop[0])
    result = np.zeros(crop, np.float32)
    np.maximum.at(result, (y[inside], x[inside]), value[inside])
    return result


def right_view_disparity(disparity: np.ndarray) -> np.ndarray:
    """Disparities of the right view (0: unknown) by those of the left; the nearest surface wins."""
    y, x = np.nonzero(disparity > 0)
    value = disparity[y, x]
    target = np.floor(x - value.astype(np.float64) + 0.5).astype(int)
    inside = target >= 0
    result = np.zeros_like(disparity)
    np.maximum.at(result, (y[inside], target[inside]), value[inside])
    return result


def without_occluded(disparity: np.ndarray) -> np.ndarray:
    """Drop the sparse disparities (0: unknown) that have a much nearer point next to them.

    After warping to the other view, occluded points show through the gaps of the foreground.
    """
    spacing = np.sqrt(disparity.size / max(1, np.count_nonzero(disparity)))
    radius = min(round(1.5 * spacing), 16)
    nearest = cv2.dilate(disparity, np.ones((2 * radius + 1, 2 * radius + 1), np.uint8))
    slope = 0.5  # disparity per pixel that still counts as one surface; KITTI's road has 0.33
    return np.where(nearest - disparity > slope * radius, 0, disparity)


def change_colours(image: np.ndarray, kind: str, factor: float) -> np.ndarray:
    """One change of an image (H, W, 3) uint8 RGB."""
    if kind == "brightness":
        return cv2.LUT(image, to_uint8(LEVELS * factor))
    if kind == "gamma":
        return cv2.LUT(image, to_uint8(255 * (LEVELS / 255) ** factor))
    if kind == "contrast":
        mean = cv2.mean(cv2.cvtColor(image, cv2.COLOR_RGB2GRAY))[0]
        return cv2.LUT(image, to_uint8(mean + factor * (LEVELS - mean)))
    if kind == "saturation":
        grey = cv2.cvtColor(cv2.cvtColor(image, cv2.COLOR_RGB2GRAY), cv2.COLOR_GRAY2RGB)
        return cv2.addWeighted(image, factor, grey, 1 - factor, 0)
    hsv = cv2.cvtColor(image, cv2.COLOR_RGB2HSV_FULL)
    hsv[..., 0] += np.uint8(round(256 * factor) % 256)  # the circle has 256 steps, as uint8 has
    return cv2.cvtColor(hsv, cv2.COLOR_HSV2RGB_FULL)


def to_uint8(values: np.ndarray) -> np.ndarray:
    return np.rint(values.clip(0, 255)).astype(np.uint8)


def jitter(
    left: np.ndarray, right: np.ndarray, rng: Generator, preset: str
) -> tuple[np.ndarray, np.ndarray]:
    """Change the colours of both views; in one case of five, but for raft_sparse, of each apart."""
    ranges = JITTER[preset]
    order = list(ranges)
    if preset != "mild":
        order = rng.permutation(order)
    if preset != "raft_sparse" and rng.random() < 0.2:
        for kind in order:
            left = change_colours(left, kind, rng.uniform(*ranges[kind]))
            right = change_colours(right, kind, rng.uniform(*ranges[kind]))
        return left, right
    both = np.concatenate([left, right])
    for kind in order:
        both = change_colours(both, kind, rng.uniform(*ranges[kind]))
    return both[: len(left)], both[len(left) :]


def erase(right: np.ndarray, rng: Generator, scale: float = 1.0) -> np.ndarray:
    """Paint one or two rectangles of the right view in its mean colour, as if they were hidden."""
    height, width = right.shape[:2]
    right = right.copy()
    colour = to_uint8(np.array(cv2.mean(right)[:3]))
    for _ in range(rng.integers(1, 3)):
        x = rng.integers(width)
        y = rng.integers(height)
        w, h = (rng.integers(50, 100, 2) * scale * height // 320).astype(int)
        right[y : y + h, x : x + w] = colour
    return right
