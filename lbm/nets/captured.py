"""A training's forward and backward pass as CUDA graphs, for the option `cuda_graphs`.

A clip takes about 28,000 short kernels, so a fast GPU waits for Python to launch them. CUDA graphs
record each pass once, and replay it in a single launch.
"""

from typing import Any

import torch
from torch import Tensor


def capture(model: Any, samples: tuple[Tensor, ...], dtype: torch.dtype | None) -> None:
    """Replaces the model's training-mode forward pass with CUDA graphs. Call this before DDP."""
    statistics = [buffer.clone() for buffer in model.backbone.buffers()]
    # Only the forward pass enters autocast: the backward pass would lose its float32 parts there
    eager = model.forward
    model.forward = torch.autocast("cuda", dtype, enabled=dtype is not None)(eager)
    torch.cuda.make_graphed_callables(model, samples, allow_unused_input=True)
    replayed = model.forward

    def forward(*inputs: Any, **named: Any) -> dict[str, Tensor]:
        return (replayed if model.training else eager)(*inputs, **named)

    model.forward = forward
    for buffer, before in zip(model.backbone.buffers(), statistics, strict=True):
        buffer.copy_(before)  # undo the dummy clips' effect on the BatchNorm statistics
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.register_hook(copy_gradient)


def copy_gradient(grad: Tensor | None) -> Tensor | None:
    """Clones `grad`, because the next replay overwrites it, even during gradient accumulation."""
    if grad is None:  # the parameter is not used
        return None
    return grad.clone()
