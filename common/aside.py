"""Starting over or going back deletes nothing: what a run displaces goes to WORKSPACE/earlier_N/,
which is a run's folder like any other.
"""

import os
import shutil
from collections.abc import Callable, Iterable
from itertools import count
from pathlib import Path

from .record import config_at, earlier_configs

_LOGS = ("config.yaml", "log.txt", "metrics.jsonl", "tb")


def next_folder(workspace: Path) -> Path:
    """The first earlier_N that is not there yet."""
    folders = (workspace / f"earlier_{number}" for number in count(1))
    return next(folder for folder in folders if not folder.exists())


def move(paths: Iterable[Path], earlier: Path) -> None:
    """Move those of a workspace's files and folders that exist."""
    for path in paths:
        if path.exists():
            shutil.move(path, _target(path, earlier))


def copy(paths: Iterable[Path], earlier: Path) -> None:
    """Copy those that exist. Weights are never changed in place, so a hard link does for them."""
    for path in paths:
        if path.is_dir():
            shutil.copytree(path, _target(path, earlier))
        elif path.exists():
            _link_or_copy(path, _target(path, earlier))


def move_logs(earlier: Path, step: int | None) -> None:
    """Give the earlier run its logs. The workspace keeps those up to a step; None: nothing."""
    workspace = earlier.parent
    logs = [workspace / name for name in _LOGS]
    configs = earlier_configs(workspace)
    if step is None:
        move([*logs, *configs, *(workspace / "vis").glob("step_*")], earlier)
        return
    copy([*logs, *configs], earlier)  # the Logger drops the later steps from its own files
    images = (workspace / "vis").glob("step_" + 8 * "[0-9]")
    move([path for path in images if _step_of(path) > step], earlier)
    if config_at(workspace, step).name != "config.yaml":
        config_at(workspace, step).replace(workspace / "config.yaml")
    for path in configs:
        if _step_of(path) > step:
            path.unlink(missing_ok=True)


def move_scores(checkpoints: Path, say: Callable[[str], None]) -> None:
    """Set aside the best weights in a folder of checkpoints, and the scores that name them."""
    best = sorted(checkpoints.glob("best*.pt"))
    if best:
        earlier = next_folder(checkpoints.parent)
        move([*best, checkpoints.with_name("progress.json")], earlier)
        say(f"the best weights so far are kept in {earlier}; from now on the last ones are used")


def _step_of(path: Path) -> int:
    return int(path.stem.rpartition("_")[2])


def _target(path: Path, earlier: Path) -> Path:
    target = earlier / path.relative_to(earlier.parent)
    target.parent.mkdir(parents=True, exist_ok=True)
    return target


def _link_or_copy(path: Path, target: Path) -> None:
    if path.suffix == ".pt":
        try:
            os.link(path, target)
            return
        except OSError:  # some file systems have no hard links
            pass
    shutil.copy(path, target)
