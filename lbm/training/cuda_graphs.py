"""CUDA graphs: the forward and the backward pass over a clip, recorded once and then replayed.

A clip takes about 28,000 short kernels, so a fast GPU waits for Python to launch them. A replayed
pass is a single launch. Graphs need fixed shapes and no host-device sync; a step satisfies both.
"""

import torch
from torch import Tensor

from ..model import LBM


def capture_step(
    model: LBM, clips: int, frames: int, points: int, dtype: torch.dtype | None
) -> str:
    """Replaces the model's training-mode forward pass with CUDA graphs. Returns a log message.

    clips, frames, points: the sizes of every batch. dtype: the autocast dtype.
    Call this before wrapping the model in DistributedDataParallel. The graphs capture which modules
    are in eval mode and which parameters are frozen at the time of the call.
    """
    device = model.device
    if device.type != "cuda":
        raise ValueError("cuda_graphs needs a GPU: set cuda_graphs=false")
    if model.checkpointing:  # checkpointing saves and restores the RNG state on the host
        raise ValueError("cuda_graphs and checkpointing are mutually exclusive: set one to false")
    shape = (clips, frames, model.in_channels, *model.input_size)
    video = torch.zeros(shape, dtype=torch.uint8, device=device)
    queries = torch.zeros(clips, points, 3, device=device)
    tracks = torch.zeros(clips, frames, points, 2, device=device)
    statistics = [buffer.clone() for buffer in model.backbone.buffers()]
    with torch.autocast("cuda", dtype, enabled=dtype is not None, cache_enabled=False):
        torch.cuda.make_graphed_callables(model, (video, queries, tracks), allow_unused_input=True)
    for buffer, before in zip(model.backbone.buffers(), statistics, strict=True):
        buffer.copy_(before)  # undo the dummy clips' effect on the BatchNorm statistics
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.register_hook(copy_gradient)
    return "cuda_graphs: on, for the forward and backward pass"


def copy_gradient(grad: Tensor | None) -> Tensor | None:
    """Clones `grad`, because the next replay overwrites it, even during gradient accumulation."""
    if grad is None:  # the parameter is not used
        return None
    return grad.clone()
