"""Depth to normals for the data loader. Matches `points_to_normal` in a third of the time.

On a plane the disparity d = 1 / depth is linear in the ray (x, y, 1). With its slopes a and b along
x and y, the normal is (a, b, d - a x - b y). So no points and no cross products are needed.
"""

import math

import cv2
import numpy as np

STEEP = 1e15  # slope assigned beyond the image border, so that those triangles are ignored


def depth_normals(
    depth: np.ndarray, x: np.ndarray, y: np.ndarray, pitch: tuple[float, float], max_angle: float
) -> np.ndarray:
    """Returns camera-facing unit normals (H, W, 3) float32 for `depth` (H, W).

    x (W,), y (H,): ray coordinates of the columns and rows at depth 1. pitch: their spacing.
    Each pixel averages the normals of the triangles that it forms with its neighbours, using only
    those with a viewing angle below `max_angle` degrees. The result is NaN if no triangle
    qualifies, or if the pixel or a neighbour has no finite, positive depth.
    """
    x = x.astype(np.float32)
    y = y.astype(np.float32)[:, None]
    known = np.isfinite(depth) & (depth > 0)
    d = 1 / np.where(known, depth, np.float32(1))
    across = np.full((len(y), len(x) + 1), STEEP, np.float32)
    across[:, 1:-1] = np.diff(d, axis=1) / np.float32(pitch[0])
    down = np.full((len(y) + 1, len(x)), STEEP, np.float32)
    down[1:-1] = np.diff(d, axis=0) / np.float32(pitch[1])
    # normal . ray = d, so an unnormalized normal longer than this is viewed beyond `max_angle`
    longest = d / np.sqrt(x**2 + (y**2 + 1)) / np.float32(math.cos(math.radians(max_angle)))

    sum_a, sum_b, sum_weights = np.zeros((3, *d.shape), np.float32)
    for a in (across[:, :-1], across[:, 1:]):  # to the left, to the right
        rest = d - a * x
        a_squared = a * a
        for b in (down[:-1], down[1:]):  # up, down
            length = np.sqrt(a_squared + b * b + np.square(rest - b * y))
            weight = (length < longest) / length
            sum_a += weight * a
            sum_b += weight * b
            sum_weights += weight

    z = sum_weights * d - sum_a * x - sum_b * y
    cross = cv2.getStructuringElement(cv2.MORPH_CROSS, (3, 3))
    usable = (cv2.erode(known.view(np.uint8), cross) > 0) & (sum_weights > 0)
    factor = -1 / np.where(usable, np.sqrt(sum_a**2 + sum_b**2 + z**2), np.float32(np.nan))
    return cv2.merge([sum_a * factor, sum_b * factor, z * factor])
