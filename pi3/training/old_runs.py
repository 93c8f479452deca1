"""What runs of earlier versions need to resume with the same command."""

from pathlib import Path

from common import config
from common.log import Logger
from common.resume.saved import Saved
from common.run import Run

_FILE = "ckpts/Pi3/model.safetensors"  # `init` of own.yaml up to 6f41629


def keep_init(cfg: config.Config, saved: Saved | None, log: Logger) -> None:
    """own.yaml downloads the published weights, which it once expected in a file. A run that began
    with that file keeps it as its `init`, and a new one uses it if it is there.
    """
    if cfg.init != "official" or "init" in cfg.typed:
        return
    if saved and saved.folder:
        if saved.record.options.get("init") == _FILE:
            cfg.init = _FILE
            log.text(f"init stays {_FILE}, as when this run started")
    elif cfg.name == "pi3_own" and Path(_FILE).is_file():
        cfg.init = _FILE


def trained_only_confidence(saved: Saved | None) -> bool:
    """Whether a resumed run froze all but the confidence head. Up to 0.10, a stage did so whenever
    its initial weights had such a head.
    """
    return bool(saved and saved.resumes and saved.record.options.get("conf_freeze", True))


def keeps_published_measures(run: Run) -> bool:
    """Whether the run began before 0.12, and so validates with the benchmarks' measures."""
    return run.first_format < 7


def began_before_0_16(run: Run) -> bool:
    """Such a run preserves the metric scale over all pixels of a scene without depth."""
    return run.first_format < 10
