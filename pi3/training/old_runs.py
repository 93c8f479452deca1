"""Backward compatibility: lets runs of earlier versions resume with the same command."""

from pathlib import Path

from common import config
from common.log import Logger
from common.resume.saved import Saved
from common.run import Run

_FILE = "ckpts/Pi3/model.safetensors"  # `init` of own.yaml up to 6f41629


def keep_init(cfg: config.Config, saved: Saved | None, log: Logger) -> None:
    """Replaces `init: official` (a download) with the local file ckpts/Pi3/model.safetensors.

    Older versions of own.yaml named that file. It is used in two cases: a resumed run began with
    it, or a new run uses own.yaml and the file exists.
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
    """Whether the resumed run froze everything except the confidence head.

    Up to version 0.10, every training stage did that if its initial weights had a confidence head.
    """
    return bool(saved and saved.resumes and saved.record.options.get("conf_freeze", True))


def keeps_published_measures(run: Run) -> bool:
    """Whether the run began before 0.12, and so validates with the benchmarks' metrics."""
    return run.first_format < 7


def began_before_0_16(run: Run) -> bool:
    """Whether the run began before 0.16.

    Such a run distils the metric scale on all pixels of a scene without depth, including the sky.
    """
    return run.first_format < 10


def began_before_0_17(run: Run) -> bool:
    """Whether the run began before 0.17, and so distils the mean distance of a scene's points."""
    return run.first_format < 11
