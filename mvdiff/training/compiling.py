"""Applies torch.compile to the UNet, for `compile=true`. The frozen encoders stay eager."""

from collections.abc import Callable

from common.config import Config
from common.state import TrainState
from common.training.compiling import can_compile, report_failures


def compile_regions(state: TrainState, cfg: Config, tell: Callable[[str], None]) -> None:
    """Compiles the UNet if `cfg.compile` is enabled.

    tell: the logging function. It is also called later in the run if compilation fails.
    """
    if not (cfg.compile and can_compile(tell)):
        return
    report_failures(tell)
    state.model.compile()
    tell("compile: on, for the UNet")
