"""What runs of earlier versions need to resume with the same command."""

from common.config import Config
from common.run import Run

_STAGE_1 = "workspace/mvdiff_image"  # `init` of joint.yaml up to 0.14: the best weights


def keep_init(cfg: Config, run: Run) -> None:
    """A second stage that began with the first one's best weights keeps them as its `init`."""
    if not (run.resumed_folder and run.saved) or "init" in cfg.typed:
        return
    is_last_step = cfg.init == f"{_STAGE_1}/checkpoint/latest.pt"
    if is_last_step and run.saved.record.options.get("init") == _STAGE_1:
        cfg.init = _STAGE_1
        run.log.text(f"init stays {_STAGE_1}, as when this run started")
