"""Applies torch.compile to the transformer blocks, for the option `compile`.

The heads and the losses stay eager.
"""

import math
from typing import Any

from torch import nn

from common.compiling import begin, is_wanted, use_dynamic_sizes
from common.log import Logger
from common.options import Options

from ..nets import blocks, dinov2
from .activations import choose_checkpointing


def speed_up(model: Any, cfg: Options, log: Logger, steps: float = math.inf) -> None:
    """Decides `checkpointing: auto`, and compiles in place for a run of so many steps.

    Call this on all ranks, after copying the model for an EMA, and before DDP.
    """
    choose_checkpointing(model, cfg, log)
    if not (is_wanted(cfg, model, steps) and begin(cfg, log.text)):
        return
    compile_blocks(model)
    log.text("compile: on, for the transformer blocks")


def transformer_blocks(model: nn.Module) -> list[nn.Module]:
    """Returns the blocks that are individually compiled and sharded."""
    kinds = (dinov2.Block, blocks.Block, blocks.CrossBlock)
    return [module for module in model.modules() if isinstance(module, kinds)]


def compile_blocks(model: nn.Module, **options: Any) -> None:
    """Compiles each block separately, so that blocks of the same type share their graphs.

    options: keyword arguments for torch.compile.
    """
    use_dynamic_sizes()  # views and sizes change in every step
    for block in transformer_blocks(model):
        block.compile(dynamic=True, **options)
