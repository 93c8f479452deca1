"""Running the network on the images of a scene, for eval.py and infer.py."""

import numpy as np
import torch
from torch import Tensor

from ..model import Pi3, as_arrays
from ..nets.geometry import confident
from ..nets.given import Given


@torch.no_grad()
def predict(
    model: Pi3, images: Tensor, dtype: torch.dtype | None = None, given: Given | None = None
) -> dict[str, Tensor]:
    """The output for images (B, N, 3, H, W) in [0, 1], in `dtype` where possible. given: conditions
    for Pi3X, for a single scene; lengths then have their unit.
    """
    known = [given.conditions(images.device)] if given else []  # in float32
    # Autocast's cache would hold a second copy of the weights
    with torch.autocast(images.device.type, dtype, enabled=dtype is not None, cache_enabled=False):
        out = model(images, *known)
    return given.rescale(out) if given else out


def predict_scene(
    model: Pi3, images: np.ndarray, dtype: torch.dtype | None, given: Given | None = None
) -> dict[str, np.ndarray]:
    """`predict` for images (N, H, W, 3) uint8 of one scene, as arrays without its axis."""
    batch = torch.from_numpy(images).to(model.device).movedim(-1, 1)[None]
    return as_arrays(predict(model, batch.float() / 255, dtype, given))


def finite_views(out: dict[str, np.ndarray]) -> np.ndarray:
    """Which views (N,) have a finite pose and confidence, and finite points where confident."""
    is_finite = np.array([np.isfinite(pose).all() for pose in out["camera_poses"]], bool)
    for view, points in enumerate(out.get("local_points", ())):  # all at once take much memory
        if "conf" in out:
            is_finite[view] &= not np.isnan(out["conf"][view]).any()
            points = points[confident(torch.tensor(out["conf"][view])).numpy()]
        is_finite[view] &= np.isfinite(points).all()
    return is_finite
