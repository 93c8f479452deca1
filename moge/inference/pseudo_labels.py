"""Writes predicted depth as pseudo-labels for training, for `infer.py --labels`.

Masked pixels, depth edges (--threshold), and pixels whose depth differs by more than 5 % in the
mirrored image are dropped as unreliable.
A later call adds to the folder, but refuses a different input with an existing name.
"""

from pathlib import Path

import numpy as np

from common.files.disk import exists, write_whole
from common.images import write_image

SCENE = "scene.json"
TOLERANCE = 0.05  # largest relative depth difference between an image and its mirror image
MEDIAN = 2.0  # non-metric depth is scaled to this median, which `convert` accepts as plausible


def consistent(depth: np.ndarray, other: np.ndarray) -> np.ndarray:
    """Returns the mask (H, W) where two depth maps agree up to a global scale. inf is unknown."""
    known = np.isfinite(depth) & np.isfinite(other) & (depth > 0) & (other > 0)
    if not known.any():
        return known
    difference = np.log(np.where(known, depth, 1) / np.where(known, other, 1))
    return known & (np.abs(difference - np.median(difference[known])) < TOLERANCE)


def mark_as_relative(folder: Path) -> None:
    """Tells `convert` that the labels in `folder` have no unit. All images share that file."""
    if not exists(folder / SCENE):
        write_whole(folder / SCENE, [b'{"metric": false}\n'])


def write_labels(
    folder: Path, name: str, image: np.ndarray, out: dict, sure: np.ndarray, metric: bool
) -> str:
    """Writes an image with its depth and intrinsics in the input format of `tools/data.py convert`.

    out: the output of `MoGe.infer`. sure: mask (H, W) of the pixels to keep. Returns a log line.
    """
    if not sure.any():
        return f"no pseudo-labels for {name}: all pixels are uncertain"
    depth = np.where(sure, out["depth"], 0).astype(np.float32)
    height, width = depth.shape
    K = out["intrinsics"] * [[width], [height], [1]]
    K[:2, 2] -= 0.5  # pixel centres at whole numbers
    write_image(folder / "color" / f"{name}.jpg", image)
    if not metric:
        depth *= MEDIAN / np.median(depth[sure])
    for part in ("depth", "intrinsics"):
        (folder / part).mkdir(exist_ok=True)
    np.save(folder / "depth" / f"{name}.npy", depth)
    np.savetxt(folder / "intrinsics" / f"{name}.txt", K)
    return f"{folder}: pseudo-labels for {name}, {1 - sure.mean():.0%} dropped as uncertain"
