"""What 6f41629 had here. Today common/resume/decision.py compares a command with its workspace."""

from pathlib import Path

from .resume.backups import keep_config
from .forks import decide_by_config
from .resume.record import FREE, training_options
from .scoring.history import read_progress
from . import config


def keeps_options(workspace: Path, cfg: config.Config, step: int, last_step: int) -> bool:
    """Whether a command will make no step in a workspace, and must leave its config as it is.
    ValueError if it asks for another training than the one that is there.
    """
    return decide_by_config(workspace, cfg, step, last_step)[1]


def copy_if_changed(path: Path, cfg: dict, step: int) -> None:
    """Where a run continues with other options, keep those of its steps so far beside `path`."""
    if path.exists() and training_options(config.read(path)) != training_options(cfg):
        keep_config(path, step)


def has_ended(workspace: Path) -> bool:
    """Whether `patience` has ended the run, by its progress.json."""
    return read_progress(workspace / "progress.json").get("ended", False)
