"""Applies torch.compile to the transformer blocks, for `compile=true`.

The heads and the losses stay eager.
"""

from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from common.config import Config
from common.runtime import scope
from common.state import TrainState
from common.training.compiling import can_compile, report_failures

from ..nets import blocks, dinov2


def compile_regions(state: TrainState, cfg: Config, tell: Callable[[str], None]) -> None:
    """Compiles the transformer blocks if `cfg.compile` is enabled.

    tell: the logging function. It is also called later in the run if compilation fails.
    """
    if not (cfg.compile and can_compile(tell)):
        return
    report_failures(tell)
    compile_blocks(state.model)
    tell("compile: on, for the transformer blocks")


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
