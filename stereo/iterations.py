"""The GRU refinement iterations of a training step, in a form that torch.compile runs fast.

Each iteration is two graphs, with the cost-volume gathers between them. The gathers stay eager:
their backward pass accumulates into one gradient in place, which a graph would copy in every
iteration. The graphs work for any image size.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call

from .model import refine
from .nets.cost_volume import CostLookup, interpolate_planes, plane_index
from .nets.gru import ConvInParts

_AUTOCAST_LAYERS = (nn.Conv2d, nn.ConvTranspose2d, nn.Linear, ConvInParts)


def compiled_iterations(
    model: nn.Module,
    count: int,
    context: list[Tensor],
    attention: list[Tensor],
    detail: Tensor,
    any_size: bool,
) -> list[Callable]:
    """Returns one function per iteration, to replace `iterate` in `FoundationStereo.forward`."""
    context = [_channels_last(x) for x in context]
    iteration = _Iteration(model, context, attention, _channels_last(detail), any_size)

    def iterate(weights: dict[str, Tensor], *inputs: Any) -> tuple:
        return functional_call(iteration, weights, inputs, tie_weights=False)

    return [partial(iterate, weights) for weights in _weight_views(iteration, count)]


class _Iteration(nn.Module):
    """One GRU refinement iteration: holds its layers and the inputs shared by all iterations."""

    def __init__(
        self,
        model: Any,
        context: list[Tensor],
        attention: list[Tensor],
        detail: Tensor,
        any_size: bool,
    ):
        super().__init__()
        self.update_block = model.update_block
        self.spx_2_gru = model.spx_2_gru
        self.spx_gru = model.spx_gru
        self.dtype = model.mean.dtype
        self.context = context
        self.attention = attention
        self.detail = detail
        self.any_size = any_size
        self.indices = torch.compile(_indices, dynamic=False)  # the graphs outlive this object
        self.update = torch.compile(_update, dynamic=False)

    def forward(
        self, hidden: list[Tensor], lookup: CostLookup, disparity: Tensor, enlarge: bool
    ) -> tuple:
        hidden = [_channels_last(x) for x in hidden]
        disparity = disparity.flatten().view(disparity.shape)  # the same strides every time
        volumes = [volume.detach() for volume in lookup.all_volumes()]
        self.mark_sizes(volumes, 3)
        self.mark_sizes([disparity, *hidden, *self.context, *self.attention, self.detail], 2)
        values, lookup = lookup.gather(self.indices(volumes, disparity, lookup.radius))
        self.mark_sizes(values, 2)
        hidden, disparity, full = self.update(self, hidden, values, disparity, enlarge)
        return hidden, lookup, disparity, full

    def mark_sizes(self, tensors: list[Tensor], count: int) -> None:
        """Marks the last `count` dimensions as dynamic, so that one graph handles all sizes.

        `dynamic=True` would assume that sizes which happen to be equal in step 1 stay equal.
        """
        if self.any_size:
            for tensor in tensors:
                for dim in range(tensor.ndim - count, tensor.ndim):
                    torch._dynamo.maybe_mark_dynamic(tensor, dim)


def _positions(disparity: Tensor, levels: int) -> list[Tensor]:
    """Returns the lookup positions for each volume of `CostLookup.all_volumes`."""
    match = torch.arange(disparity.shape[-1], device=disparity.device) - disparity
    positions = []
    for level in range(levels):
        positions += [disparity / 2**level, match / 2**level]
    return positions


def _indices(volumes: list[Tensor], disparity: Tensor, radius: int) -> list[Tensor]:
    """Returns the indices to gather from each cost volume. This is an iteration's first graph."""
    pairs = zip(volumes, _positions(disparity, len(volumes) // 2), strict=True)
    return [plane_index(volume, position.floor(), radius) for volume, position in pairs]


def _update(
    iteration: _Iteration,
    hidden: list[Tensor],
    values: list[Tensor],
    disparity: Tensor,
    enlarge: bool,
) -> tuple:
    """Interpolates the gathered costs and runs the GRU. This is an iteration's second graph."""
    pairs = zip(values, _positions(disparity, len(values) // 2), strict=True)
    costs = [interpolate_planes(near, position - position.floor()) for near, position in pairs]
    cost = torch.cat(costs, 1)
    fixed = iteration.context, iteration.attention, iteration.detail
    inputs = hidden, cost, disparity, enlarge, iteration.dtype
    hidden, disparity, full = refine(iteration, *fixed, *inputs)
    return [_channels_last(x) for x in hidden], disparity, full


def _weight_views(module: nn.Module, count: int) -> list[dict[str, Tensor]]:
    """Returns one set of views of `module`'s parameters per iteration, for `functional_call`.

    Otherwise the graph would cast each weight and change its layout in every call, and each
    gradient would be accumulated by a separate kernel. Here the weights are converted once, and the
    gradients of their views are stacked and summed at the end.
    """
    weights: list[dict[str, Tensor]] = [{} for _ in range(count)]
    for prefix, layer in module.named_modules():
        for name, parameter in layer.named_parameters(prefix, recurse=False):
            value = _converted(parameter) if type(layer) in _AUTOCAST_LAYERS else parameter
            for i, view in enumerate(value.expand(count, *value.shape).unbind()):
                weights[i][name] = view
    return weights


def _converted(weight: Tensor) -> Tensor:
    """Converts `weight` to the autocast dtype, and to channels-last if it is a 2-D conv kernel."""
    device = weight.device.type
    dtype = weight.dtype
    if torch.is_autocast_enabled(device) and dtype != torch.float64:
        dtype = torch.get_autocast_dtype(device)
    layout = torch.channels_last if weight.ndim == 4 else torch.preserve_format
    return weight.to(dtype, memory_format=layout)


def _channels_last(x: Tensor) -> Tensor:
    return x.contiguous(memory_format=torch.channels_last)
