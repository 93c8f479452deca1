"""Writes predicted disparities as pseudo-labels for training, for `infer.py --labels`.

Pixels whose left and right disparities differ by more than 1 px, which includes occlusions, are
dropped as unreliable.
A later call adds to the folder, but refuses a different input with an existing name.
"""

from collections.abc import Callable
from pathlib import Path

import numpy as np

from common.files.depth import encode_fsd
from common.files.images import write_image, write_png16

TOLERANCE = 1.0  # largest difference in pixels between a point's left and right disparity


def consistent(disparity: np.ndarray, of_right: np.ndarray) -> np.ndarray:
    """The left-right check: pixels (H, W) whose match in the right view leads back to them."""
    columns = np.rint(np.arange(disparity.shape[1]) - disparity).astype(int)
    back = np.take_along_axis(of_right, columns.clip(0, disparity.shape[1] - 1), 1)
    return (columns >= 0) & (disparity >= 0) & (np.abs(disparity - back) <= TOLERANCE)


def with_negatives(clipped: np.ndarray, predicted: np.ndarray) -> np.ndarray:
    """Puts clearly negative predictions back, as of converging cameras, so that they are dropped.

    Clipped to 0 in both views, they would pass the left-right check as sky.
    """
    return np.where(predicted < -TOLERANCE, predicted, clipped)


def write_labels(
    folder: Path,
    name: str,
    views: tuple[np.ndarray, np.ndarray],
    disparity: np.ndarray,
    run: Callable[[np.ndarray, np.ndarray], np.ndarray],
) -> str:
    """Writes a pair in the input format of `tools/data.py convert`. Returns a log line.

    Disparities that fail the left-right check are dropped.
    run: the teacher that predicted `disparity`. It is called again for the right view.
    """
    left, right = views
    of_right = run(right[:, ::-1].copy(), left[:, ::-1].copy())[:, ::-1]
    sure = consistent(disparity, of_right)
    write_image(folder / "left" / "rgb" / f"{name}.png", left)
    write_image(folder / "right" / "rgb" / f"{name}.png", right)
    # 0 encodes unknown, so a true disparity of 0 (the sky) is raised to 1e-3
    codes = encode_fsd(np.where(sure, disparity.clip(min=1e-3), 0))
    write_png16(folder / "left" / "disparity" / f"{name}.png", codes)
    return f"{folder}: pseudo-labels for {name}, {1 - sure.mean():.0%} dropped as uncertain"
