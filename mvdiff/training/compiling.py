"""Applies torch.compile to the blocks of the UNet and the autoencoder, for the option `compile`.

Equal blocks share their code. The resnets of the small maps and CLIP stay eager: they would take
long to compile, and gain little.
"""

import math
from typing import Any

import torch

from common import scope
from common.compiling import begin, is_wanted
from common.log import Logger
from common.options import Options

from ..model import Frozen
from ..nets.blocks import ResnetBlock
from .activations import choose_checkpointing

_LARGE_LEVELS = 2  # they hold six sevenths of the features


def speed_up(
    model: Any, cfg: Options, log: Logger, steps: float = math.inf, frozen: Frozen | None = None
) -> None:
    """Decides `checkpointing: auto`, and compiles in place for a run of so many steps.

    Call this on all ranks, after copying the model for an EMA, and before DDP.
    """
    choose_checkpointing(model, cfg, log)
    if not (is_wanted(cfg, model, steps) and begin(cfg, log.text)):
        return
    scope.set_attribute(torch._dynamo.config, "cache_size_limit", 64)  # a graph for each shape
    blocks = []
    for levels in (model.down_blocks, reversed(model.up_blocks)):
        for depth, level in enumerate(levels):
            blocks += [*level.attentions, *(level.resnets if depth < _LARGE_LEVELS else ())]
    if frozen and next(model.parameters()).is_cuda:
        frozen.vae.encoder.to(memory_format=torch.channels_last)  # type: ignore
        blocks += [part for part in frozen.vae.encoder.modules() if isinstance(part, ResnetBlock)]
    for block in blocks:
        block.compile(dynamic=False)
    log.text("compile: on, for the UNet's blocks")
