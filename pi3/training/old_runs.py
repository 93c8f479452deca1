"""Backward compatibility: lets runs of earlier versions resume with the same command."""

from pathlib import Path

from common import config
from common.log import Logger
from common.resume.saved import Saved
from common.run import Run

_FILE = "ckpts/Pi3/model.safetensors"  # `init` of own.yaml up to 6f41629


def keep_init(cfg: config.Config, saved: Saved | None, log: Logger) -> None:
    """Replaces `init: official` with the local weights file that own.yaml used to expect.

    This applies to a resumed run that began with that file, and to a new run of own.yaml if the
    file exists. Otherwise the published weights are downloaded.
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

    In scenes without depth, such a run uses all pixels to preserve the metric scale.
    """
    return run.first_format < 10
