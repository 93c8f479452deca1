"""Applies torch.compile to the transformer blocks, for `compile=true`.

The heads and the losses stay eager.
"""

from typing import Any

import torch
from torch import nn

from common import scope
from common.compiling import can_compile, report_failures
from common.log import Logger
from common.options import Options

from ..nets import blocks, dinov2


def speed_up(model: nn.Module, cfg: Options, log: Logger) -> None:
    """Compiles the transformer blocks of `model` in place. Call this before DDP."""
    if not (cfg.compile and can_compile(log.text)):
        return
    report_failures(log.text)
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
    # Per-view and global attention, with and without gradients, exceed the default graph limit
    scope.set_attribute(torch._dynamo.config, "cache_size_limit", 64)
    for block in transformer_blocks(model):
        block.compile(**options)
