"""A teacher's tracks as training data, for `infer.py --labels`."""

from collections.abc import Iterable
from pathlib import Path

import numpy as np

from common.images import write_image

MAX_UNCERTAINTY = 0.5  # the network's probability that a point is hidden or more than 8 px off


def write_labels(folder: Path, frames: Iterable[np.ndarray], result: dict[str, np.ndarray]) -> str:
    """Write frames and tracks as `tools/data.py convert` reads them. result: of `model.track`. A
    point that is called visible but uncertain is unknown there. Returns a line about it.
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
        tracks=result["tracks"] - np.float32(0.5),  # the network has pixel centres at halves
        visible=result["visible"] & ~unsure,
        known=started & ~unsure,
        pixel_center=0.0,
    )
    return f"{folder}: pseudo-labels, {unsure.sum() / started.sum():.0%} dropped as uncertain"
