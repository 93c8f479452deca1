"""Keeps best.pt and the table of scores in agreement when a run is resumed."""

from dataclasses import dataclass
from pathlib import Path

from . import dist
from .checkpoint import Checkpoints, file_name, load_file, snapshot, write_file
from .resume import backups
from .scoring.history import Progress


@dataclass
class WeightFiles:
    """The files with weights that have been scored, or should have been. A step may also be a
    share of the way, see `Validation.blend`.
    """

    paths: dict[float, Path]  # by step
    in_best: float | None  # the step that best.pt holds; None if it is of no use to this run


def find_files(checkpoints: Checkpoints, progress: Progress, step: int) -> WeightFiles:
    """Those of a run that is at this step. All ranks call it, and get the first one's answer."""
    checkpoints.wait()
    files = _look(checkpoints.folder, progress, step) if dist.is_main() else None
    return dist.gather(files)[0]


def _look(folder: Path, progress: Progress, step: int) -> WeightFiles:
    paths: dict[float, Path] = {}
    for scored in progress.steps:
        for part in ("", "ema"):  # averaged weights are the ones that were scored
            if (folder / file_name(scored, part)).exists():
                paths[scored] = folder / file_name(scored, part)
    start = _about(folder / "start.pt")
    if start and (0 in progress.scores or start.get("run") == progress.run):
        paths[0] = folder / "start.pt"

    best = _about(folder / "best.pt")
    if not best or best.get("run", progress.run) != progress.run:
        return WeightFiles(paths, None)
    in_best = best.get("share") or best["step"]
    if "run" not in best and in_best not in progress.scores and isinstance(progress.best, float):
        in_best = progress.best  # 9c32a4c numbered its blends like steps
    if in_best not in progress.scores and best["step"] > step:
        return WeightFiles(paths, None)
    return WeightFiles(paths | {in_best: folder / "best.pt"}, in_best)


def _about(path: Path) -> dict:
    """What a file holds beside weights; {} if it is missing or damaged."""
    try:
        content = load_file(path)
    except ValueError:
        return {}
    return {key: content[key] for key in ("step", "share", "run") if key in content}


def match_best(checkpoints: Checkpoints, progress: Progress, step: int) -> None:
    """Make the best of the weights that still exist the table's best, and best.pt. All ranks call
    it. The file that is replaced is set aside.
    """
    files = find_files(checkpoints, progress, step)
    if files.in_best is not None and files.in_best not in progress.scores:
        return  # it has yet to be scored
    while progress.best is not None and progress.best not in files.paths:
        progress.mark_gone(progress.best)
    path = checkpoints.folder / "best.pt"
    if not dist.is_main() or (progress.best is not None and progress.best == files.in_best):
        return
    if path.exists():
        earlier = backups.next_folder(checkpoints.folder.parent)
        backups.move([path], earlier)
        checkpoints.say(f"best.pt is outdated and was moved to {earlier}")
    if progress.best is not None:
        source = load_file(files.paths[progress.best], verify=True)
        content = {"model": source["model"], "config": source.get("config", {})}
        optional = ("inference", "trained_whole", "provenance")
        content |= {key: source[key] for key in optional if key in source}
        content |= {"step": progress.best} | ({"run": progress.run} if progress.run else {})
        checkpoints.write("best.pt", write_file, path, content)
        checkpoints.wait()


def match_settings(checkpoints: Checkpoints, inference: dict) -> None:
    """Give best.pt the settings with which it has been scored again. All ranks call it."""
    path = checkpoints.folder / "best.pt"
    if not (inference and dist.is_main() and _about(path)):
        return
    content = load_file(path)
    if content.get("inference") != inference:
        content = snapshot(content | {"inference": inference})  # its tensors are part of the file
        checkpoints.write("best.pt", write_file, path, content)
        checkpoints.wait()


# ------------------------------------------------------------------------------ released names

from .resume import backups as aside  # noqa: F401
