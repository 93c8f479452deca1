"""Applies torch.compile to the encoder's blocks, for the option `compile`.

All sizes are dynamic, because they change with every step. The decoder and the losses stay eager:
compiled losses gained 2 % on an H200.
"""

import math
from typing import Any

from common.compiling import begin, is_wanted, use_dynamic_sizes
from common.log import Logger
from common.options import Options

from .activations import choose_checkpointing


def speed_up(model: Any, cfg: Options, log: Logger, steps: float = math.inf) -> None:
    """Decides `checkpointing: auto`, and compiles in place for a run of so many steps.

    Call this on all ranks, after copying the model for an EMA, and before DDP.
    """
    choose_checkpointing(model, cfg, log)
    if not (is_wanted(cfg, model, steps) and begin(cfg, log.text)):
        return
    use_dynamic_sizes()
    for block in model.backbone.blocks:
        block.compile(dynamic=True)
    log.text("compile: on, for the encoder's blocks")
