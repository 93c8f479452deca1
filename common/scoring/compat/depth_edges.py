"""The mask of the depth scores of 0.16, for programs that call it. Today every label counts."""

import cv2
import numpy as np

_JUMP = 2.0  # a larger ratio of neighbouring depths is an edge


def away_from_edges(depth: np.ndarray, reach: int = 1) -> np.ndarray:
    """Returns a mask (H, W) of the labels with no depth edge or hole within `reach` pixels.

    `depth` is 0 where unknown. After resizing, a pixel near an edge may get the prediction for the
    surface behind it, which outdoors is many times as far away.

    Gaps between sparse labels (such as lidar) are bridged by widening the neighbourhood until at
    least half of the labels are kept. If no width achieves that, all labels are kept.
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
