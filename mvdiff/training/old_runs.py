"""Backward compatibility: lets runs of earlier versions resume with the same command."""

from collections.abc import Callable

from common import config
from common.config import Config
from common.options import presets

_BEST = "workspace/mvdiff_image"  # `init` of joint.yaml up to 0.14
_LAST = f"{_BEST}/checkpoint/latest.pt"


def keep_init(cfg: Config) -> bool:
    """Resets `init` to the first stage's best weights if the resumed second stage began with them.

    Returns whether this is such a run. Call it before creating `Run`, or repeating a command with
    `checkpoint=none` would restart the run.
    """
    if cfg.init != _LAST or "init" in cfg.typed:
        return False
    run = presets.resumed_run(cfg | {"init": _BEST}, config.read)
    if run and run.options.get("init") == _BEST:
        cfg.init = _BEST
    return cfg.init == _BEST


def report_kept_init(cfg: Config, say: Callable[[str], None]) -> None:
    given = cfg.last_given("init")
    if given and given.value == _LAST and cfg.init == _BEST:
        say(f"init stays {_BEST}, as when this run started")
