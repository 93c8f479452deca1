"""Augmentations of stereo pairs: where a crop comes from, and its colours. Numpy and OpenCV.

A crop is described by a 2x3 matrix that maps its pixels (x, y) to those of the source, both counted
from 0 at the centre of the first pixel. Both views go through the same horizontal map: matches stay
in their row, and disparities scale with the width.

A further map (H, W, ...) of a sample, such as a user's own labels, belongs to the left view, unless
its key is right_X. Maps are resampled by nearest neighbour and keep their dtype. Output pixels
without a source pixel are 0: to find them in a loss, add an array of ones as another key.
A horizontal flip swaps the two views, so right_X is swapped with its twin, left_X or X. A map
without a twin is warped to the other view using the disparities.
"""

from collections.abc import Collection

import cv2
import numpy as np
from numpy.random import Generator
from scipy.ndimage import distance_transform_edt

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


# ------------------------------------------------------------------------------ further maps

Maps = dict[str, np.ndarray]

_PIXELS = 1.0  # left-right check: matching disparities may differ by this many pixels
_RELATIVE = 0.05  # plus this fraction of the disparity


def is_right(key: str) -> bool:
    """Whether a map belongs to the right view."""
    return key.startswith("right_")


def twin_of(key: str, keys: Collection[str]) -> str:
    """Returns the key in `keys` of the same map for the other view, or "" if there is none."""
    if is_right(key):
        name = key.removeprefix("right_")
        return next((other for other in (f"left_{name}", name) if other in keys), "")
    right = f"right_{key.removeprefix('left_')}"
    return right if right in keys and twin_of(right, keys) == key else ""


def exchange_views(maps: Maps, left_truth: np.ndarray, right_truth: np.ndarray) -> Maps:
    """Returns each map as seen from the other camera.

    left_truth, right_truth: ground-truth disparities (H, W), 0 where unknown.
    """
    twins = {key: twin_of(key, maps) for key in maps}
    exchanged = {key: maps[twin] for key, twin in twins.items() if twin}
    if len(exchanged) == len(maps):
        return exchanged
    left, right = _filled(left_truth), _filled(right_truth)
    rows = np.arange(len(left))[:, None]
    in_left = _matches(right, left)
    in_right = _matches(left, right, to_the_left=True)
    for key, twin in twins.items():
        if not twin:
            exchanged[key] = _gather(maps[key], rows, in_right if is_right(key) else in_left)
    return {key: exchanged[key] for key in maps}


def cut_maps(
    maps: Maps,
    left_matrix: np.ndarray,
    right_matrix: np.ndarray,
    crop: tuple[int, int],
    points: np.ndarray | None = None,
) -> Maps:
    """Crops each map to (h, w, ...) with its view's affine matrix, to match the cropped images.

    points: sparse disparities (H, W) of the left view. `augment.move_points` moves each point to
    one output pixel. That pixel then takes its map values from the point's source pixel.
    """
    cut = {}
    sources = {}  # by view
    for key, value in maps.items():
        right = is_right(key)
        if right not in sources:
            rows, columns = _sources(right_matrix if right else left_matrix, value.shape, crop)
            if points is not None and not right:
                _point_at(rows, columns, points, left_matrix)
            sources[right] = rows, columns
        cut[key] = _gather(value, *sources[right])
    return cut


def _sources(
    matrix: np.ndarray, shape: tuple[int, ...], crop: tuple[int, int]
) -> tuple[np.ndarray, np.ndarray]:
    """Returns the source row and source column, each (h, w), of every pixel of the crop."""
    y, x = np.mgrid[: crop[0], : crop[1]]
    columns = matrix[0, 0] * x + matrix[0, 1] * y + matrix[0, 2]
    rows = matrix[1, 0] * x + matrix[1, 1] * y + matrix[1, 2]
    return _nearest(rows, shape[0]), _nearest(columns, shape[1])


def _nearest(places: np.ndarray, length: int) -> np.ndarray:
    """Rounds positions to pixel indices, or -1 outside the image. The edge counts as inside."""
    inside = np.abs(places - (length - 1) / 2) <= length / 2 + 1e-6
    return np.where(inside, np.rint(places).clip(0, length - 1), -1).astype(int)


def _point_at(
    rows: np.ndarray, columns: np.ndarray, points: np.ndarray, matrix: np.ndarray
) -> None:
    """Sets the source of each crop pixel that a sparse disparity lands on to that point's pixel.

    rows, columns: the source coordinates of the crop's pixels, updated in place. If several
    `points` land on one pixel, the one with the largest disparity wins.
    """
    y, x = np.nonzero(points)
    new_x = np.rint((x - matrix[0, 2]) / matrix[0, 0]).astype(int)
    new_y = np.rint((y - matrix[1, 2]) / matrix[1, 1]).astype(int)
    height, width = rows.shape
    inside = np.flatnonzero((new_x >= 0) & (new_x < width) & (new_y >= 0) & (new_y < height))
    nearest_first = inside[np.argsort(-points[y, x][inside], kind="stable")]
    _, first = np.unique((new_y * width + new_x)[nearest_first], return_index=True)
    won = nearest_first[first]
    rows[new_y[won], new_x[won]] = y[won]
    columns[new_y[won], new_x[won]] = x[won]


def _gather(value: np.ndarray, rows: np.ndarray, columns: np.ndarray) -> np.ndarray:
    gathered = value[rows, columns]
    gathered[(rows < 0) | (columns < 0)] = 0
    return gathered


def _filled(disparity: np.ndarray) -> np.ndarray:
    """Fills each unknown disparity with the nearest known one."""
    unknown = disparity <= 0
    if unknown.all() or not unknown.any():
        return disparity
    nearest = np.empty((2, *disparity.shape), np.int32)
    distance_transform_edt(unknown, return_distances=False, return_indices=True, indices=nearest)
    return disparity[nearest[0], nearest[1]]


def _matches(own: np.ndarray, other: np.ndarray, to_the_left: bool = False) -> np.ndarray:
    """Returns the matching column (H, W) in the other view for each pixel; -1 if not visible there.

    own, other: the disparities of this view and of the other view, for a left-right check.
    """
    width = own.shape[1]
    shift = np.ceil(own.astype(np.float64) - 0.5).astype(int)  # as `right_view_disparity` rounds
    columns = np.arange(width) + (-shift if to_the_left else shift)
    there = np.take_along_axis(other, columns.clip(0, width - 1), 1)
    is_same = np.abs(there - own) <= _PIXELS + _RELATIVE * own
    return np.where(is_same & (own > 0) & (columns >= 0) & (columns < width), columns, -1)
