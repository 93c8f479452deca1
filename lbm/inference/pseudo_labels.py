"""Writes predicted tracks as pseudo-labels for training, for `infer.py --labels`.

Visible points whose predicted uncertainty is above 0.5 are dropped as unreliable.
A later call adds to the folder, but refuses a different input with an existing name.
"""

from collections.abc import Iterable
from pathlib import Path

import numpy as np

from common.files.images import write_image

MAX_UNCERTAINTY = 0.5  # the network's probability that a point is hidden or more than 8 px off


def write_labels(folder: Path, frames: Iterable[np.ndarray], result: dict[str, np.ndarray]) -> str:
    """Writes frames and tracks in the input format of `tools/data.py convert`. Returns a log line.

    `result` is the output of `model.track`. A point that is predicted visible but uncertain is
    labelled unknown in that frame.
    """
    names = []
    for number, frame in enumerate(frames):
        names.append(f"{number:06d}.jpg")
        write_image(folder / "frames" / names[-1], frame)
    started = np.isfinite(result["uncertainty"])
    unsure = result["visible"] & (result["uncertainty"] > MAX_UNCERTAINTY)
    np.savez_compressed(
        folder / "tracks.npz",
        frames=np.array(names),
        tracks=result["tracks"] - np.float32(0.5),  # the network's first pixel centre is at 0.5
        visible=result["visible"] & ~unsure,
        known=started & ~unsure,
        pixel_center=0.0,
    )
    return f"{folder}: pseudo-labels, {unsure.sum() / started.sum():.0%} dropped as uncertain"
