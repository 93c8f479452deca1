"""Points that SIFT finds in both views of a pair, and what they tell without a network: the range
of the disparities, the scale at which a network reaches them, and whether the pair is rectified.
"""

from typing import NamedTuple

import cv2
import numpy as np
from scipy.optimize import least_squares

WIDTH = 800  # pixels, at which points are found
FEWEST = 25  # matching points that tell anything
SWAPPED = "feature matches have negative disparities: left and right are swapped"
_DISTINCT = 200  # SIFT descriptors that are closer together belong to a repeating pattern
_ROWS = 1.2  # by which a rectified pair may be off its rows


class Points(NamedTuple):
    """Points that match in both views, (N, 2) in pixels; N may be 0."""

    left: np.ndarray
    right: np.ndarray
    precision: float  # pixels
    rows: float = 0.0  # by which they are off near the edges
    bend: float = 0.0  # by the lens: places are off by this times their distance squared, in widths

    def disparities(self) -> np.ndarray:
        return self.left[:, 0] - self.right[:, 0]

    def on_rows(self) -> np.ndarray:
        """(N,) bool: the matches that lie on their row. The others are wrong."""
        return np.abs(self.left[:, 1] - self.right[:, 1]) < 2 * self.precision + self.rows

    def reach(self) -> tuple[float, float]:
        """Between which disparities most points lie, including those of a small, near object."""
        on_row = self.on_rows()
        if not on_row.any():
            return 0.0, 0.0
        low, high = np.percentile(self.disparities()[on_row], (3, 99))
        return float(low), float(high)

    def are_rectified(self) -> bool:
        return self.rows < _ROWS * self.precision

    def are_negative(self) -> bool:
        """Whether no disparity is positive, but for the noise of matches at the horizon."""
        lowest, farthest = self.reach()
        noise = min(self.precision, -0.1 * lowest) if lowest < -1 else 0
        return farthest < noise

    def are_swapped(self) -> bool:
        """Whether they are also too far below 0 for a distant scene and a rig that is a bit off."""
        if not self.are_negative():
            return False
        return bool(np.percentile(self.disparities()[self.on_rows()], 25) < -5 * self.precision)

    def offset_needed(self) -> int:
        """By how many pixels to move the right image left, so that no disparity is negative."""
        lowest, _ = self.reach()
        return 2 + int(-1.2 * lowest) if lowest < -1 else 0

    def turn_needed(self, x_offset: int = 0) -> str:
        """For cameras above each other, how to make the pair a horizontal one; else "".
        x_offset: by which the right image was moved.
        """
        down = self.left[:, 1] - self.right[:, 1]
        x, y = np.abs(self.disparities() - x_offset), np.abs(down)
        vertical = (y > 2 * self.precision) & (x < 0.25 * y)
        horizontal = (x > 2 * self.precision) & (y < 0.25 * x)
        if vertical.sum() <= max(0.25 * len(y), 3 * horizontal.sum()):
            return ""
        way = "counterclockwise" if np.median(down[vertical]) > 0 else "clockwise"
        rows = f"matches lie {np.median(y[vertical]):.0f} rows apart, as in a vertical pair"
        return f"{rows}: rotate both images by 90 degrees {way}"


def find_points(left: np.ndarray, right: np.ndarray, width: int = WIDTH) -> Points:
    """Points that SIFT finds in both of two images (H, W, 3) uint8; none where these are few."""
    scale = min(width / left.shape[1], 2)  # small images have few
    precision = max(1.0, 1 / scale)
    none = Points(np.zeros((0, 2)), np.zeros((0, 2)), precision)
    if scale * min(left.shape[:2]) < 8:  # a strip has no room for a feature
        return none
    finder = cv2.SIFT.create(2000, contrastThreshold=0.02, enable_precise_upscale=True)
    places, features = [], []
    for image in (left, right):
        how = cv2.INTER_AREA if scale < 1 else cv2.INTER_CUBIC
        grey = cv2.cvtColor(image, cv2.COLOR_RGB2GRAY)
        grey = cv2.resize(grey, None, fx=scale, fy=scale, interpolation=how)
        found, described = finder.detectAndCompute(grey, None)
        places.append((np.array([point.pt for point in found]).reshape(-1, 2) + 0.5) / scale - 0.5)
        features.append(described)
    count = min(map(len, places))
    if count < FEWEST:
        return none
    for distinct in (_DISTINCT, _DISTINCT / 2):  # bricks are alike, but can be told apart
        pairs = alike(features[0], features[1], distinct)
        if len(pairs) < max(FEWEST, 0.03 * count):  # any two images have as many
            continue
        there = places[0][pairs[:, 0]], places[1][pairs[:, 1]]
        points = Points(*there, precision, *off_rows(*there, left.shape[:2], precision))
        low, high = points.reach()
        if distinct == _DISTINCT or low > -1 or high < 1:  # true repeats match to both sides
            return points
    return none


def alike(left: np.ndarray, right: np.ndarray, distinct: float = 0.0) -> np.ndarray:
    """Rows (N, 2) of features (n, 128) and their nearest ones, where the second nearest is much
    farther. distinct: neither feature of a match may have two candidates within this distance.
    """
    squares = np.square(left).sum(1)[:, None] + np.square(right).sum(1) - 2 * left @ right.T
    rows = np.arange(len(left))
    nearest = squares.argmin(1)
    least = squares[rows, nearest]
    is_repeated = squares < distinct**2
    is_unique = (is_repeated.sum(1) < 2) & (is_repeated.sum(0)[nearest] < 2)
    squares[rows, nearest] = np.inf
    return np.column_stack([rows, nearest])[(least < 0.7**2 * squares.min(1)) & is_unique]


def off_rows(
    left: np.ndarray, right: np.ndarray, size: tuple[int, ...], precision: float
) -> tuple[float, float]:
    """`rows` and `bend` of matches (N, 2) in images (height, width). Wrong matches do not count,
    and both are 0 unless they explain a good part of the differences between rows, or hardly any
    match is on its row.
    """
    if not len(left):
        return 0.0, 0.0
    height, width = size
    x, y = (left - (width / 2, height / 2)).T / width
    x_right, y_right = (right - (width / 2, height / 2)).T / width
    bent = y * (x_right**2 + y_right**2 - x**2 - y**2)
    causes = np.column_stack([np.ones_like(x), x, y, bent])  # shifted, turned, larger
    rows = right[:, 1] - left[:, 1]
    wrong = lambda by: causes @ by - rows
    by = least_squares(wrong, np.zeros(4), loss="soft_l1", f_scale=0.2).x
    residuals = np.abs(wrong(by))
    limit = 2 * precision
    if residuals.clip(max=limit).mean() > 0.7 * np.abs(rows).clip(max=limit).mean():
        is_off = (np.abs(rows) < limit).mean() < 0.1  # by depth, if one camera is higher
        return float(np.median(np.abs(rows))) if is_off else 0.0, 0.0
    near = residuals < limit
    total, bend = np.percentile(np.abs([causes @ by, bent * by[3]])[:, near], 90, axis=1)
    scatter = np.percentile(residuals[near], 75)
    return float(total), float(-by[3] / width) if bend > max(0.3, 2 * scatter) else 0.0


def scale_within(reach: float, farthest: float) -> float:
    """The factor for images whose matches are up to `farthest` pixels apart, so that a network
    that searches `reach` pixels finds them. It is 1 if they are in that range already.
    """
    if farthest <= reach:
        return 1.0
    return 0.7 * reach / farthest  # margin: a few pixels have even larger disparities
