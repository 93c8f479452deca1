"""Which depth labels can be paired with a prediction of another resolution."""

import cv2
import numpy as np

_JUMP = 2.0  # a larger ratio of neighbouring depths is an edge


def away_from_edges(depth: np.ndarray, reach: int = 1) -> np.ndarray:
    """The labels (H, W) bool of a depth map, 0 where unknown, that have neither a depth edge nor an
    unlabelled region within `reach` pixels. After resizing, the others may get the prediction for
    the surface behind them, which outdoors is many times as far.

    Gaps between sparse labels, as of lidar, are bridged by widening the neighbourhood until half of
    the labels remain. If they never do, all count.
    """
    depth = depth.astype(np.float32)
    known = depth > 0
    for gap in (0, 1, 2, 4, 8, 16):
        window = np.ones((2 * (gap + reach) + 1,) * 2, np.uint8)
        bridged = cv2.dilate(known.astype(np.uint8), np.ones((2 * gap + 1,) * 2, np.uint8))
        nearest = cv2.erode(np.where(known, depth, np.float32(np.inf)), window)
        is_smooth = cv2.dilate(depth, window) / _JUMP <= nearest
        kept = known & is_smooth & (cv2.erode(bridged, window) > 0)
        if 2 * kept.sum() >= known.sum():
            return kept
    return known
