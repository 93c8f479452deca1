"""CUDA graphs: the forward and the backward pass over a clip, recorded once and then replayed.

A clip takes some 28,000 short kernels, and a fast GPU waits for Python to launch them. Replayed,
each pass is one launch. That needs fixed shapes and no wait for the device; a step has both.
"""

import torch
from torch import Tensor

from ..model import LBM


def capture_step(
    model: LBM, clips: int, frames: int, points: int, dtype: torch.dtype | None
) -> str:
    """Replace the model's forward pass in training mode by graphs. Returns a line for the log.

    clips, frames, points: of every batch; dtype: for autocast. Call it before wrapping the model in
    DistributedDataParallel. Parts in eval mode, and frozen parameters, are recorded as they are.
    """
    device = model.device
    if device.type != "cuda":
        raise ValueError("cuda_graphs needs a GPU: set cuda_graphs=false")
    if model.checkpointing:  # it saves and restores the random state on the host
        raise ValueError("cuda_graphs and checkpointing are mutually exclusive: set one to false")
    shape = (clips, frames, model.in_channels, *model.input_size)
    video = torch.zeros(shape, dtype=torch.uint8, device=device)
    queries = torch.zeros(clips, points, 3, device=device)
    tracks = torch.zeros(clips, frames, points, 2, device=device)
    statistics = [buffer.clone() for buffer in model.backbone.buffers()]
    with torch.autocast("cuda", dtype, enabled=dtype is not None, cache_enabled=False):
        torch.cuda.make_graphed_callables(model, (video, queries, tracks), allow_unused_input=True)
    for buffer, before in zip(model.backbone.buffers(), statistics, strict=True):
        buffer.copy_(before)  # the empty clips must not count in the batch norms
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.register_hook(copy_gradient)
    return "cuda_graphs: on, for the forward and backward pass"


def copy_gradient(grad: Tensor | None) -> Tensor | None:
    """The next replay overwrites the graph's gradients, also while they are accumulated."""
    if grad is None:  # the parameter is not used
        return None
    return grad.clone()
