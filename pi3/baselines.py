"""A training-free baseline for relative poses: SIFT matches and the essential matrix."""

from itertools import combinations

import cv2
import numpy as np


def essential_motions(views: list[tuple[np.ndarray, np.ndarray]]) -> np.ndarray:
    """Returns the relative pose (n, 4, 4) from the first to the second camera of each view pair.

    views: (image, intrinsics) tuples. Translations have length 1. A pair with too few matches gets
    the identity.
    """
    found = []
    for image, K in views:
        places, features = sift(image)
        if len(places):  # convert to normalized camera coordinates
            places = cv2.undistortPoints(places[:, None], K.astype(np.float64), None)[:, 0]
        found.append((places, features))
    pixel = 1 / views[0][1][0, 0]
    motions = []
    for first, second in combinations(found, 2):
        a, b = matched(first, second)
        motions.append(motion(first[0][a], second[0][b], pixel)[0])
    return np.stack(motions)


def sift(image: np.ndarray, most: int = 0) -> tuple[np.ndarray, np.ndarray | None]:
    """Returns SIFT keypoints (n, 2) in pixels and descriptors (n, 128). most=0 means no limit."""
    grey = cv2.cvtColor(image, cv2.COLOR_RGB2GRAY)
    # Without enable_precise_upscale, keypoints are off by a quarter pixel to the right and down.
    finder = cv2.SIFT.create(most, enable_precise_upscale=True)
    points, features = finder.detectAndCompute(grey, None)
    return np.array([point.pt for point in points]).reshape(-1, 2), features


def matched(first: tuple, second: tuple) -> tuple[np.ndarray, np.ndarray]:
    """Matches two results of `sift`. Returns the keypoint indices (n,) in `first` and `second`."""
    if min(len(first[0]), len(second[0])) < 2:
        return np.empty(0, int), np.empty(0, int)
    features, others = first[1], second[1]
    doubled = -2 * others.T
    norms = np.einsum("...i,...i", others, others)
    found = []
    closest = np.full(len(others), np.inf)  # smallest squared distance to each of `others`
    # Squared distances in chunks. Gives the same matches as cv2.BFMatcher in a tenth of the time.
    for part in np.array_split(features, len(features) // 256 + 1):
        squares = part @ doubled
        squares += np.einsum("...i,...i", part, part)[:, None]
        squares += norms
        closest = np.minimum(closest, squares.min(0))
        best = squares.argmin(1)
        rows = np.arange(len(part))
        least = squares[rows, best]
        squares[rows, best] = np.inf
        found.append((best, least, squares.min(1)))
    best, least, second_least = map(np.concatenate, zip(*found, strict=True))
    good = np.flatnonzero((least < 0.8**2 * second_least) & (least == closest[best]))
    return good, best[good]


def motion(a: np.ndarray, b: np.ndarray, threshold: float) -> tuple[np.ndarray, np.ndarray]:
    """Returns the relative pose (4, 4) from camera a to camera b, and the inlier mask (n,).

    a, b: matched points (n, 2) in normalized camera coordinates (focal length 1).
    threshold: the RANSAC threshold, in the same coordinates.
    """
    pose = np.eye(4)
    E, fits = essential_matrix(a, b, threshold)
    if E is not None:
        _, pose[:3, :3], t, _ = cv2.recoverPose(E, a, b, np.eye(3), mask=fits.astype(np.uint8))
        pose[:3, 3] = t[:, 0]
    return pose, fits


def essential_matrix(
    a: np.ndarray, b: np.ndarray, threshold: float
) -> tuple[np.ndarray | None, np.ndarray]:
    """Returns the essential matrix (3, 3), or None on failure, and the inlier mask (n,).

    a, b: matched points (n, 2). These and the RANSAC `threshold` are in normalized coordinates.
    """
    if len(a) >= 8:
        E, fits = cv2.findEssentialMat(a, b, np.eye(3), cv2.USAC_MAGSAC, 0.999, threshold)
        if E is not None and E.shape == (3, 3):
            return E, fits[:, 0] > 0
    return None, np.zeros(len(a), bool)
