"""Wraps kernels for the sampling step of deformable attention as a custom PyTorch operator.

torch.compile and fake tensors then see a single operator call instead of the kernels.
"""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

# This package may be imported under several names, but an operator can be registered only once.
NAMESPACE = __name__.replace(".", "_")
# An explicit schema, because PyTorch 2.6 cannot infer `list[int]` from a signature.
INPUTS = "Tensor value, Tensor places, Tensor weights, int[] shapes"


def as_operator(name: str, forward: Callable, backward: Callable) -> Callable:
    """Returns a replacement for `deform_attn.sample_torch` that runs the given kernels.

    forward(value, places, weights, shapes): `shapes` is flattened to (h, w, h, w, ...).
    backward(grad, value, places, weights, shapes): returns float32 gradients.
    """
    operator = f"{NAMESPACE}::{name}"
    read = torch.library.custom_op(
        operator, forward, mutates_args=(), schema=f"({INPUTS}) -> Tensor"
    )
    differentiate = torch.library.custom_op(
        f"{operator}_backward",
        backward,
        mutates_args=(),
        schema=f"(Tensor grad, {INPUTS}) -> (Tensor, Tensor, Tensor)",
    )

    @read.register_fake
    def _(value: Tensor, places: Tensor, weights: Tensor, shapes: list[int]) -> Tensor:
        return value.new_empty(*places.shape[:3], value.shape[3])

    @differentiate.register_fake
    def _(grad: Tensor, *inputs: Any) -> tuple[Tensor, ...]:
        return tuple(torch.empty_like(tensor, dtype=torch.float32) for tensor in inputs[:3])

    def keep(ctx: Any, inputs: tuple, output: Tensor) -> None:
        *tensors, ctx.shapes = inputs
        ctx.save_for_backward(*tensors)

    def gradient(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        value, places, weights = ctx.saved_tensors
        to_value, *others = differentiate(grad.contiguous(), value, places, weights, ctx.shapes)
        return to_value.to(value.dtype), *others, None

    read.register_autograd(gradient, setup_context=keep)

    def sample(value: Tensor, places: Tensor, weights: Tensor, shapes: Any) -> Tensor:
        flat = [size for shape in shapes for size in shape]
        places, weights = places.float().contiguous(), weights.float().contiguous()
        return read(value.contiguous(), places, weights, flat)

    return sample
