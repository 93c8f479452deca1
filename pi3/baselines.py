"""Relative poses without training, to compare with: SIFT matches and their essential matrix."""

from itertools import combinations

import cv2
import numpy as np


def essential_motions(views: list[tuple[np.ndarray, np.ndarray]]) -> np.ndarray:
    """Motions (n, 4, 4) from the first to the second camera of all pairs of views, each an image
    and its intrinsics. Translations have length 1; where too little matches, the identity.
    """
    found = []
    for image, K in views:
        places, features = sift(image)
        if len(places):  # as of a camera with focal length 1
            places = cv2.undistortPoints(places[:, None], K.astype(np.float64), None)[:, 0]
        found.append((places, features))
    pixel = 1 / views[0][1][0, 0]
    motions = []
    for first, second in combinations(found, 2):
        a, b = matched(first, second)
        motions.append(motion(first[0][a], second[0][b], pixel)[0])
    return np.stack(motions)


def sift(image: np.ndarray, most: int = 0) -> tuple[np.ndarray, np.ndarray | None]:
    """Places (n, 2) in pixels and features (n, 128) of the points that SIFT finds; 0: all."""
    grey = cv2.cvtColor(image, cv2.COLOR_RGB2GRAY)
    # Without the option, all places are a quarter of a pixel too far to the right and below.
    finder = cv2.SIFT.create(most, enable_precise_upscale=True)
    points, features = finder.detectAndCompute(grey, None)
    return np.array([point.pt for point in points]).reshape(-1, 2), features


def matched(first: tuple, second: tuple) -> tuple[np.ndarray, np.ndarray]:
    """Numbers (n,) of what `sift` finds in both views, in the first and in the second."""
    if min(len(first[0]), len(second[0])) < 2:
        return np.empty(0, int), np.empty(0, int)
    features, others = first[1], second[1]
    doubled = -2 * others.T
    norms = np.einsum("...i,...i", others, others)
    found = []
    closest = np.full(len(others), np.inf)  # to each of the others
    # Squared distances of some at a time: the matches of cv2.BFMatcher, in a tenth of its time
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
    """The motion (4, 4) from one camera to another, and which points fit it (n,). a, b: places (n,
    2) as seen with focal length 1; threshold: of RANSAC, in their unit.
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
    """The essential matrix (3, 3) or None, and its inliers (n,). Arguments: see `motion`."""
    if len(a) >= 8:
        E, fits = cv2.findEssentialMat(a, b, np.eye(3), cv2.USAC_MAGSAC, 0.999, threshold)
        if E is not None and E.shape == (3, 3):
            return E, fits[:, 0] > 0
    return None, np.zeros(len(a), bool)
