"""Methods of `Checkpoints` and `Logger` for copies of a train.py from before `Run`, which call

    saved = checkpoints.find(cfg.checkpoint)
    step = checkpoints.restore(saved, state)
    log.start(cfg, model, samples, step, last_step)

Today's train.py uses none of them.
"""

from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from .resume import backups
from .resume import backups as aside  # a released name
from . import config, dist
from .commands import began_with
from .resume.decision import Decision, Start, decide
from .scoring.history import is_out_of_patience
from .resume.record import Command, Record, command_of, record_in_folder, training_options
from .resume.saved import Saved
from .zoo.find import find_checkpoint

# ------------------------------------------------------------------------------ Checkpoints


def find(self: Any, which: Any, command: Command | None = None) -> Saved | None:
    """What a run starts from; None if that is what its config says. Call it on every rank.

    which: as in `load`. The command that began the folder's run gets that run's last checkpoint,
    whatever it names. Without `command`, every one that names the same counts as that command.
    """
    which = str(which or "none")
    self.last_step()  # checks that all ranks see the same folder
    saved = None
    own_folder = self.folder.resolve()
    named = find_checkpoint(which)
    names_itself = named and named[0].resolve() == own_folder and named[1] == "latest"
    if which == "latest" or names_itself:
        saved = self.load("latest")
        continues = True
    else:
        with suppress(ValueError):  # all are damaged, which is no matter to this run
            saved = self.load("latest")
        record = saved.record if saved and saved.resumes else Record()
        continues = began_with(record, command) if command else record.checkpoint == which
        if not continues:
            saved = self.load(which)
    is_own = saved and saved.resumes and saved.folder and saved.folder.resolve() == own_folder
    own = saved if is_own else None
    self.is_new_run = own is None
    self.run = Record(checkpoint=own.record.checkpoint if own and continues else which)
    self.committed = own.step if own else None
    self.needs_room = True
    # Whatever writes weights or scores calls `wait` first, and so makes room
    self.jobs.append(SimpleNamespace(result=self.make_room))
    return saved


def make_room(self: Any) -> Path | None:
    """Once, before a run first writes: set aside the weights and scores that follow the point which
    `find` has found. Returns their folder, None if there were none.
    """
    needs_room = vars(self).pop("needs_room", False)
    return self.set_aside_after(self.committed) if needs_room and dist.is_main() else None


def set_best_aside(self: Any) -> None:
    """Move the best weights and the scores to earlier_N, so that the last weights are used."""
    if dist.is_main():
        backups.move_scores(self.folder, self.say)


def started_from(self: Any) -> str:
    """The last starting point that a command has named."""
    return self.run.checkpoint


# ------------------------------------------------------------------------------ Logger


def start_log(self: Any, cfg: dict, model: Any, samples: int, step: int, last_step: int) -> None:
    """Take the folder for a training with this total batch size; note the config's changes."""
    steps = cfg.get("steps") if "epochs" in cfg else None
    if steps and last_step != min(steps, cfg.get("max_steps") or steps):
        self.text("WARNING: steps has no effect because this script counts in epochs: set epochs")
    keeps_config = self.main and _take_workspace(self, cfg, step, last_step)
    self.begin(cfg, model, samples, step, last_step, keeps_config)


def open_log(self: Any, cfg: dict, model: Any) -> None:
    """`start` again, with the same steps."""
    self.start(cfg, model, self.samples, self.first_step, self.last_step)


def _take_workspace(log: Any, cfg: dict, step: int, last_step: int) -> bool:
    """Lock it and write config.yaml. Returns whether the file was left as it is instead."""
    decision, keeps_config = decide_by_config(log.folder, cfg, step, last_step)
    log.take_folder()
    backups.move_foreign(log.folder, False, log.text)
    path = log.folder / "config.yaml"
    if keeps_config and path.exists():
        log.text(f"the run has already finished: {path} is unchanged")
        return True
    for line in config.diff(config.read(path), cfg) if path.exists() else []:
        log.text(f"config changed: {line}")
    if decision.changes_options:
        backups.keep_config(path, step)
    config.save(cfg, path)
    return False


def decide_by_config(workspace: Path, cfg: Any, step: int, last_step: int) -> tuple[Decision, bool]:
    """The decision by the workspace's config.yaml, and whether that file stays as it is.
    ValueError if the command is refused.
    """
    then = record_in_folder(workspace, step, {})
    now = Record(options=training_options(cfg))
    ended = is_out_of_patience(workspace / "progress.json", cfg.get("patience"), step)
    start = Start(str(workspace), "newest" if step else "none", step, last_step, ended)
    decision = decide(then, now, command_of(cfg), start)
    if decision.action == "refuse":
        raise ValueError(decision.reason)
    return decision, decision.is_finished and then.options != now.options
