"""What a model has to beat, and methods of your own."""

import math
import runpy
from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor

from .nets.geometry import depth_to_points


def constant_plane(image: np.ndarray, intrinsics: Tensor | None) -> dict[str, Tensor]:
    """A method, as in eval.py: a plane that faces the camera, seen at 60 degrees."""
    return _prediction(torch.ones(image.shape[:2]))


def ramp(image: np.ndarray, intrinsics: Tensor | None) -> dict[str, Tensor]:
    """Depth that halves from the top row to the bottom one. Unlike a constant, it can use both the
    scale and the shift that align a model's depth.
    """
    height, width = image.shape[:2]
    return _prediction(torch.linspace(2, 1, height)[:, None].repeat(1, width))


def _prediction(depth: Tensor) -> dict[str, Tensor]:
    height, width = depth.shape
    focal = 0.5 / math.tan(math.radians(30))
    K = torch.tensor([[focal, 0, 0.5], [0, focal * width / height, 0.5], [0, 0, 1]])
    points = depth_to_points(depth, K)
    return {"points_scale_invariant": points, "depth_scale_invariant": depth, "intrinsics": K}


def load_baseline(path: str) -> Callable:
    """The method of a Python file: an instance of its class `Baseline`, made without arguments."""
    names = runpy.run_path(path)
    if "Baseline" not in names:
        raise ValueError(f"--baseline {path}: it has no class Baseline")
    return names["Baseline"]()
