"""Extra network inputs, such as sparse disparities from a lidar.

Add an argument to `FoundationStereo.forward` with the name of an extra key of the data set.
Training and validation then pass that batch entry unchanged: (B, H, W, ...) for an image-sized map.
"""

from inspect import signature
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

Inputs = dict[str, Any]
Size = tuple[int, ...]  # height, width

# The arguments of `forward`, and the keys that every batch has
_OWN = ("left", "right", "iters", "init_disp", "every_iteration", "detach")
_OWN += ("left_image", "right_image", "disparity", "disparity_mask", "label")
_OWN += ("name", "path", "set", "position", "bad")


def further_inputs(model: nn.Module, batch: dict[str, Any]) -> Inputs:
    """Returns the extra entries of `batch` that `model.forward` has an argument for."""
    names = signature(model.forward).parameters
    return {name: batch[name] for name in names if name in batch and name not in _OWN}


def inputs_of_pair(inputs: Inputs, number: int) -> Inputs:
    """Returns the part of a batch's `inputs` that belongs to one pair, as a batch of one."""
    one = slice(number, number + 1)
    return {name: it[one] if isinstance(it, Tensor | list) else it for name, it in inputs.items()}


def resize_maps(inputs: Inputs, size: Size, new_size: Size) -> Inputs:
    """Resizes the maps in `inputs` that have this `size` to `new_size`, by nearest neighbour.

    Their values are not rescaled.
    """
    resized = dict(inputs)
    for name in _maps(inputs, size):
        for axis, (old, new) in enumerate(zip(size, new_size, strict=True), 1):
            centres = torch.arange(new, device=inputs[name].device) + 0.5
            resized[name] = resized[name].index_select(axis, (centres * old / new).long())
    return resized


def pad_maps(inputs: Inputs, size: Size, pads: tuple[int, int, int, int]) -> Inputs:
    """Zero-pads the maps in `inputs` that have this `size`. pads: left, right, top, bottom."""
    padded = dict(inputs)
    for name in _maps(inputs, size):
        channels = (0, 0) * (inputs[name].ndim - 3)
        padded[name] = F.pad(inputs[name], (*channels, *pads))
    return padded


def _maps(inputs: Inputs, size: Size) -> list[str]:
    tensors = {name: value for name, value in inputs.items() if isinstance(value, Tensor)}
    return [name for name, value in tensors.items() if value.shape[1:3] == tuple(size)]
