"""Whether a command begins a new run, resumes one, extends it, or is refused.

`decide` only compares: it reads and writes nothing. docs/training.md has its answers as a table.
"""

from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from .record import Command, Record

BY_NAME = "name:"  # before a digest that is only a name, as there is no file to read
# Where a run starts: at no checkpoint, the workspace's newest, an earlier one, or another run's
Source = Literal["none", "newest", "earlier", "elsewhere"]
_SHOWN = 3  # changes that a line names


@dataclass(frozen=True)
class Start:
    """Where a command would start and end."""

    workspace: str
    source: Source
    step: int
    last_step: int  # that the command asks for
    out_of_patience: bool = False


@dataclass(frozen=True)
class Decision:
    action: Literal["new", "resume", "extend", "refuse"]
    reason: str
    warnings: tuple[str, ...] = ()
    changes_options: bool = False  # the steps to come have other training options than those so far
    is_finished: bool = False  # there is no step to make: the command only reports


class _Change(NamedTuple):
    key: str
    then: Any
    now: Any


def decide(then: Record, now: Record, command: Command, start: Start) -> Decision:
    """Compare the run that a checkpoint belongs to, `then`, with the one that is asked for."""
    workspace = start.workspace
    if start.source == "none":
        if command.checkpoint == "latest":
            return Decision("new", f"{workspace} has no checkpoint to resume from")
        return Decision("new", f"checkpoint={command.checkpoint} starts at step 0")

    changes = _changed_options(then, now, command)
    if then.samples and now.samples and then.samples != now.samples:
        changes.append(_Change("training samples", then.samples, now.samples))
    other, doubtful, unused = _changed_weights(then, now, command)
    warnings = tuple(f"the run {_not_loaded(change)}" for change in [*other, *doubtful])
    has_steps = start.step < start.last_step and not start.out_of_patience
    position = f"step {start.step} of {now.length or start.last_step}"

    if other and start.source != "elsewhere":
        fault = f"{workspace} holds a run that {_not_loaded(other[0])}"
        remedy = "choose another workspace, or set checkpoint=none to start over"
        return Decision("refuse", f"{fault}: {remedy}")

    if start.source != "newest":
        if has_steps:
            reason = f"checkpoint={command.checkpoint} continues from {position}"
            return Decision("new", reason + _listed(changes), warnings, bool(changes))
        fault = f"checkpoint={command.checkpoint} is at step {start.step}"
        remedy = "give it more steps, or name those weights in `init` to start at step 0"
        return Decision("refuse", f"{fault}, and this run ends at {start.last_step}: {remedy}")

    if has_steps and changes:
        reason = f"the run in {workspace} continues from {position}{_listed(changes)}"
        return Decision("extend", reason, warnings, changes_options=True)
    if has_steps:
        reason = f"the command matches the run in {workspace}, which is at {position}"
        return Decision("resume", reason, warnings)

    changes += unused
    if changes:
        values = "; ".join(f"{it.key} {it.then}, not {it.now}" for it in changes[:_SHOWN])
        more = "raise `patience`" if start.out_of_patience else "give it more steps"
        fault = f"{workspace} holds a finished run with {values}"
        return Decision("refuse", f"{fault}: choose another workspace, or {more} to continue it")
    limit = " by `patience`" if start.out_of_patience else ""
    reason = f"the run is finished{limit} at {position}, so this command only reports"
    return Decision("resume", reason, warnings, is_finished=True)


def _not_loaded(change: _Change) -> str:
    origin = f"without {change.key}" if change.then is None else f"with {change.key} {change.then}"
    return f"started {origin}, and cannot switch to {change.now}"


def _listed(changes: list[_Change]) -> str:
    shown = [f"{key} {before} -> {after}" for key, before, after in changes[:_SHOWN]]
    if len(changes) > _SHOWN:
        shown.append(f"{len(changes) - _SHOWN} more")
    return f", with {'; '.join(shown)}" if shown else ""


def _changed_options(then: Record, now: Record, command: Command) -> list[_Change]:
    """Other versions of the code have other options and defaults: there, only what the command
    sets counts as a change.
    """
    old_names, names = _sections(then), _sections(now)
    has_only_grown = bool(old_names) and old_names <= names  # no option has been renamed
    changes = []
    for key in now.options | then.options:
        before = then.options.get(key, "unset")
        after = now.options.get(key, "unset")
        if before == after or key in now.weights:
            continue
        is_shared = key in then.options and key in now.options
        if old_names == names or (key in command.given and (is_shared or has_only_grown)):
            changes.append(_Change(key, before, after))
    return changes


def _sections(record: Record) -> set[str]:
    return {key.partition(".")[0] for key in record.options}


def _changed_weights(
    then: Record, now: Record, command: Command
) -> tuple[list[_Change], list[_Change], list[_Change]]:
    """The start weights that are certainly others, those that may be, and those that the command
    does not get: it leaves them out, or their file has been replaced.
    """
    other, doubtful, unused = [], [], []
    is_newer = _sections(then) != _sections(now)
    for key, (after, digest) in now.weights.items():
        if key not in then.weights or (is_newer and key not in command.given):
            continue
        before, old_digest = then.weights[key]
        digests = (old_digest, digest)
        if before == after:
            were_read = all(text and not text.startswith(BY_NAME) for text in digests)
            if were_read and old_digest != digest:
                doubtful.append(_Change(key, before, "the weights that are there now"))
                unused.append(doubtful[-1])
        elif after is None:
            if then.options.get(key) is not None:
                unused.append(_Change(key, before, after))
        elif before is None or (all(digests) and old_digest != digest):
            other.append(_Change(key, before, after))
        elif not all(digests):  # a file is gone
            doubtful.append(_Change(key, before, after))
    return other, doubtful, unused
