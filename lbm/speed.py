"""All that the scripts do to a built LBM for speed.

Training compiles the transformer, which runs once per frame and always with the same graph. The
backbone and the losses stay eager. Inference stores the weights in 16 bits.
"""

import math
import os
from collections.abc import Callable, Sequence

import torch
from torch.optim import Optimizer

from common import dist, scope
from common.activations import has_room, is_automatic, is_within
from common.borrowed import move
from common.compiling import begin, is_wanted
from common.options import Options
from common.ranks import gather

from .model import LBM
from .nets.captured import CapturedForward
from .weights import round_weights, tell_kernel

# Activations in 16 bits. Measured: 14.2 GiB for 4 clips of 24 frames of 512x384, with 256 points
_BYTES_PER_FRAME = 159e6
_PIXELS = 512 * 384
_POINTS = 256


def for_training(
    model: LBM,
    optimizers: Sequence[Optimizer],
    cfg: Options,
    say: Callable[[str], None],
    steps: float = math.inf,
) -> bool:
    """Decides `checkpointing: auto`, then compiles and captures for a run of so many steps. Returns
    whether `auto` has found room to keep the activations.

    Call this on all ranks, after setting the model's modes, and before DDP.
    """
    torch.backends.cudnn.benchmark = not cfg.deterministic
    keeps = False
    # The published batch fits most cards, so a CPU, a larger network and graphs never recompute
    if is_automatic(cfg) and all(gather(may_recompute(cfg) and model.device.type == "cuda")):
        keeps = has_room(model, optimizers, activation_bytes(model, cfg), say)
        model.checkpointing = model.backbone.checkpointing = not keeps
    tell_kernel(cfg.model.msda, model.device, say)
    if is_wanted(cfg, model, steps, least=200) and begin(cfg, say):  # it halves a step
        model.transformer.compile(dynamic=False)
        say("compile: on, for the per-frame step")
    if cfg.cuda_graphs:
        dtype = dist.autocast_dtype(cfg.amp, model.device)
        capture_step(model, cfg.batch_size, cfg.data.frames, cfg.data.points, dtype)
        say("cuda_graphs: on, for the forward and backward pass")
    return keeps


def for_inference(
    model: LBM, device: torch.device, dtype: torch.dtype | None, scoring: bool = False
) -> LBM:
    """Moves a loaded model to `device`. It must then run under autocast to `dtype`, if given.

    scoring: changes nothing here, as eval.py and infer.py use the same kernels.
    """
    if dtype:
        round_weights(model, dtype)
    if device.type == "cuda":
        tell_kernel("auto", device)
    return move(model, device)


def capture_step(
    model: LBM, clips: int, frames: int, points: int, dtype: torch.dtype | None
) -> None:
    """Records the training's forward and backward pass as CUDA graphs, for batches of these sizes.

    dtype: that of autocast.
    """
    device = model.device
    if device.type != "cuda":
        raise ValueError("cuda_graphs needs a GPU: pass --cuda_graphs false")
    if os.environ.get("TRAINERS3D_CUDA_GRAPHS") == "0":
        raise ValueError(
            "TRAINERS3D_CUDA_GRAPHS=0 forbids graphs: unset it, or pass --cuda_graphs false"
        )
    if model.checkpointing:  # checkpointing saves and restores the RNG state on the host
        raise ValueError("cuda_graphs and checkpointing are mutually exclusive: set one to false")
    shape = (clips, frames, model.in_channels, *model.input_size)
    video = torch.zeros(shape, dtype=torch.uint8, device=device)
    queries = torch.zeros(clips, points, 3, device=device)
    tracks = torch.zeros(clips, frames, points, 2, device=device)
    model.forward = CapturedForward(model, (video, queries, tracks), dtype)
    # A capture in inference frees cuBLAS's workspace, which these graphs write to
    scope.unset_variable("TRAINERS3D_CUDA_GRAPHS")


def may_recompute(cfg: Options) -> bool:
    sizes = {key: value for key, value in cfg.model.items() if key != "input_size"}
    return not cfg.cuda_graphs and is_within(sizes, cfg.defaults.model)


def activation_bytes(model: LBM, cfg: Options) -> float:
    size = max(math.prod(cfg.model.input_size) / _PIXELS, cfg.data.points / _POINTS)
    precision = 2 if cfg.amp == "off" else 1
    return _BYTES_PER_FRAME * cfg.batch_size * cfg.data.frames * size * precision
