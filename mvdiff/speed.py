"""All that the scripts do to Wonder3D's built networks for speed.

Training compiles the blocks of the UNet and of the autoencoder. Equal blocks share their code. The
resnets of the small maps and CLIP stay eager: they would take long to compile, and gain little.
Inference stores the weights in 16 bits.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.optim import Optimizer

from common import scope
from common.activations import has_room, is_automatic
from common.borrowed import end_loans, move
from common.compiling import begin, is_wanted
from common.gpu import set_tf32
from common.options import Options

from .model import Frozen, UNet
from .nets.blocks import ResnetBlock
from .nets.levels import Level
from .weights import Networks, round_weights

# Activations in 16 bits. Measured in stage 1: 41.4 GiB for 32 objects in 6 views of 32x32 latents
_BYTES_PER_CELL = 226_000
_PER_DOMAIN_ATTENTION = 0.15  # more, for each of the two places where the domains can be joined
_PUBLISHED_WEIGHTS = 915e6
_LARGE_LEVELS = 2  # they hold six sevenths of the features


def for_training(
    model: tuple[UNet, Frozen],
    optimizers: Sequence[Optimizer],
    cfg: Options,
    say: Callable[[str], None],
    steps: float = math.inf,
) -> bool:
    """Decides `checkpointing: auto`, and compiles in place for a run of so many steps. Returns
    whether `auto` has found room to keep the activations.

    Call this on all ranks, after copying the model for an EMA, and before DDP.
    """
    unet, frozen = model
    torch.backends.cudnn.benchmark = not cfg.deterministic
    keeps = is_automatic(cfg) and has_room(unet, optimizers, activation_bytes(unet, cfg), say)
    if keeps:
        for part in unet.modules():
            if isinstance(part, Level):
                part.checkpointing = False
    if is_wanted(cfg, unet, steps) and begin(cfg, say):
        _compile_blocks(unet, frozen)
        say("compile: on, for the UNet's blocks")
    return keeps


def for_inference(
    model: Networks, device: torch.device, dtype: torch.dtype | None, scoring: bool = False
) -> Networks:
    """Moves a loaded model to `device`. It must then run under autocast to `dtype`, if given.

    scoring: for eval.py, which computes as validation does: without TF32.
    """
    unet, frozen = model
    if dtype:
        round_weights(unet, dtype)
        # For the float32 decoder, which is then as precise as the official one in fp16
        set_tf32(False, in_convolutions=not scoring)
        for part in frozen.rounded_parts():
            end_loans(part, dtype, device)
    return Networks(move(unet, device), move(frozen.cast(dtype), device))


def _compile_blocks(unet: Any, frozen: Frozen) -> None:
    scope.set_attribute(torch._dynamo.config, "cache_size_limit", 64)  # a graph for each shape
    blocks = []
    for levels in (unet.down_blocks, reversed(unet.up_blocks)):
        for depth, level in enumerate(levels):
            blocks += [*level.attentions, *(level.resnets if depth < _LARGE_LEVELS else ())]
    if next(unet.parameters()).is_cuda:
        frozen.vae.encoder.to(memory_format=torch.channels_last)  # type: ignore
        blocks += [part for part in frozen.vae.encoder.modules() if isinstance(part, ResnetBlock)]
    for block in blocks:
        block.compile(dynamic=False)


def activation_bytes(model: UNet, cfg: Options) -> float | None:
    weights = sum(it.numel() for name, it in model.named_parameters() if "lora_" not in name)
    first = model.down_blocks[0]
    depth = sum(name.endswith(".attn1") for name, _ in first.named_modules())
    if weights > _PUBLISHED_WEIGHTS or model.time_width > 320 or depth > 2:
        return None
    domains = 2 if cfg.data.pred_type == "joint" else 1
    cells = cfg.batch_size * domains * model.num_views * model.sample_size**2
    precision = 2 if cfg.amp == "off" else 1
    return _BYTES_PER_CELL * cells * precision * (1 + _PER_DOMAIN_ATTENTION * model.joins_domains)
