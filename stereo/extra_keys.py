"""Augmentation of extra per-pixel maps in a sample, such as a user's own labels.

A map (H, W, ...) belongs to the left view, unless its key is right_X. Maps are resampled by nearest
neighbour and keep their dtype. Output pixels without a source pixel are 0.

A horizontal flip swaps the two views, so right_X is swapped with its twin, left_X or X. A map
without a twin is warped to the other view using the disparities.

To find the pixels without a source in a loss, add an array of ones as another key.
"""

from collections.abc import Collection

import numpy as np
from scipy.ndimage import distance_transform_edt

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
