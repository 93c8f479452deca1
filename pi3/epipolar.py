"""Checks camera poses against feature matches, for sequences that have no depth.

The match of a point in another view must lie on the part of its epipolar line that is in front of
both cameras.
"""

import numpy as np

from common.rgbd.consistency import Frames, Match

NEAR = 0.01  # largest distance of an inlier from the epipolar line, in image widths


def misses(frames: Frames, match: Match) -> np.ndarray:
    """Returns the distance (n,) of each matched point from its epipolar line, in image widths.

    Only the part of the line that is in front of both cameras counts.
    """
    first = frames(match.a)
    second = frames(match.b)
    motion = np.linalg.inv(second.pose) @ first.pose
    shift = motion[:3, 3]
    far = rays(match.p, first.intrinsics) @ motion[:3, :3].T  # the points, if infinitely far
    seen = rays(match.q, second.intrinsics)
    # The inverse depth for which far + inverse_depth * shift is most nearly parallel to `seen`
    slope = np.cross(seen, shift)
    along = np.einsum("...i,...i", np.cross(seen, far), slope)
    inverse_depth = -along / (np.einsum("...i,...i", slope, slope) + 1e-30)
    points = (far + inverse_depth.clip(min=0)[:, None] * shift) @ second.intrinsics.T
    pixels = points[:, :2] / points[:, 2:].clip(min=1e-9)
    return np.linalg.norm(pixels - match.q, axis=1) / second.image.shape[1]


def rays(pixels: np.ndarray, intrinsics: np.ndarray) -> np.ndarray:
    """Returns the ray directions (n, 3), with z = 1, through `pixels` (n, 2)."""
    return np.column_stack([pixels, np.ones(len(pixels))]) @ np.linalg.inv(intrinsics).T


def agreeing(frames: Frames, matches: list[Match]) -> float:
    """Returns the fraction of matched points that are epipolar inliers."""
    return float(np.mean(np.concatenate([misses(frames, match) for match in matches]) < NEAR))
