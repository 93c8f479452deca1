"""Applies torch.compile to the transformer, for the option `compile`.

The transformer runs once per frame, always with the same graph. The backbone and losses stay eager.
"""

from collections.abc import Callable
from typing import cast

from common.config import Config
from common.state import TrainState
from common.training.compiling import can_compile, report_failures

from ..model import LBM, compile_step


def compile_regions(state: TrainState, cfg: Config, tell: Callable[[str], None]) -> None:
    """Compiles the transformer if `cfg.compile` is "on", or "auto" on a GPU.

    tell: the logging function. It is also called later in the run if compilation fails.
    """
    model = cast(LBM, state.model)
    is_automatic = cfg.compile == "auto" and model.device.type == "cuda"
    if cfg.compile != "on" and not is_automatic:
        return
    if not can_compile(tell):
        return
    failures = []

    def tell_failure(line: str) -> None:
        failures.append(line)
        tell(line)

    report_failures(tell_failure)
    outcome = compile_step(model, cfg.batch_size, cfg.data.points, state.dtype, fullgraph=False)
    if not failures:
        tell(outcome)
