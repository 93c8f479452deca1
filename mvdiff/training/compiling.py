"""Applies torch.compile to the UNet, for `compile=true`. The frozen encoders stay eager."""

from common.compiling import can_compile, report_failures
from common.log import Logger
from common.options import Options

from ..model import UNet


def speed_up(model: UNet, cfg: Options, log: Logger) -> None:
    """Compiles `model` in place. Call this after copying it for the EMA, and before DDP."""
    if not (cfg.compile and can_compile(log.text)):
        return
    report_failures(log.text)
    model.compile()
    log.text("compile: on, for the UNet")
