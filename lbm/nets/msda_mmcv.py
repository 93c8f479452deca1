"""mmcv's CUDA kernels for the sampling step of multi-scale deformable attention.

They run in float32, because mmcv would cast the sampling locations to the dtype of the values.
"""

import functools

import torch
from torch import Tensor

from .msda_operator import as_operator

try:
    from mmcv import _ext as kernels  # pyright: ignore[reportMissingImports]
except ImportError as error:
    remedy = "install mmcv with its CUDA kernels, or set msda: auto"
    raise ValueError(f"msda mmcv: {error}: {remedy}") from error


@functools.cache
def _level_table(shapes: tuple[int, ...], device: torch.device) -> tuple[Tensor, Tensor]:
    """Returns each level's height and width (levels, 2) and start index (levels,), as int64."""
    sizes = torch.tensor(shapes).view(-1, 2)
    cells = sizes.prod(1)
    return sizes.to(device), (cells.cumsum(0) - cells).to(device)


def _forward(value: Tensor, places: Tensor, weights: Tensor, shapes: list[int]) -> Tensor:
    levels = _level_table(tuple(shapes), value.device)
    inputs = value.float(), *levels, places, weights
    out = kernels.ms_deform_attn_forward(*inputs, im2col_step=len(value))
    return out.view(*places.shape[:3], value.shape[3]).to(value.dtype)  # from (B, Q, heads * D)


def _backward(
    grad: Tensor, value: Tensor, places: Tensor, weights: Tensor, shapes: list[int]
) -> tuple[Tensor, Tensor, Tensor]:
    levels = _level_table(tuple(shapes), value.device)
    value = value.float()
    grads = torch.zeros_like(value), torch.zeros_like(places), torch.zeros_like(weights)
    inputs = value, *levels, places, weights, grad.flatten(2).float()
    kernels.ms_deform_attn_backward(*inputs, *grads, im2col_step=len(value))
    return grads


sample_mmcv = as_operator("mmcv", _forward, _backward)
