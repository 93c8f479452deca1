"""Which samples a converter holds out for validation, and what it says about them."""

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from ..files.outputs import some_of
from ..runtime.words import plural

TRAIN, VAL, BOTH = "train", "val", "both"  # the sides of a source; BOTH: its end is held out
_WORDS = {TRAIN: "training", VAL: "validation", BOTH: "both splits"}


def first_held_out(names: Sequence[str], count: int) -> int:
    """Where the validation samples begin: `count` of the samples FOLDER/NAME, or more, as whole
    folders from the end; of a single folder its last samples. ValueError if none is left to train.
    """
    if count >= len(names):
        raise ValueError(f"--val {count} leaves nothing to train on: try --val {len(names) // 2}")
    folders = [name.rpartition("/")[0] for name in names]
    cut = len(names) - count
    return folders.index(folders[cut]) if count and folders[0] != folders[cut] else cut


def last_recordings(total: int, val: int, unit: str) -> list[str]:
    """The sides of videos or captures: the last `val` are held out, or the end of a single one."""
    if total == 1:
        return [BOTH]
    if val >= total:
        raise ValueError(f"--val {val} leaves no {unit} to train on: try --val {total // 2}")
    return [TRAIN] * (total - val) + [VAL] * val


def is_other_val(
    val: int, earlier: Collection[int], held: set[str], size: int, by_rule: Callable[[], set[str]]
) -> bool:
    """Whether --val has changed, so that the known samples are split again.

    earlier: its recorded values. Without any, the split must prove the change. held: the known
    samples that it holds out; by_rule(): those that `val` would; size: all that it holds out
    of this command's source folder, also if they are gone.
    """
    if not val or earlier:
        return not val or val not in earlier
    with suppress(ValueError):  # too few known samples
        if by_rule() < held:
            return True
    return val > size


def warn_of_moves(out: Path, moves: Mapping[tuple[str, str], list[str]]) -> None:
    """moves: {(side before, side now): names}."""
    for (before, now), names in moves.items():
        change = f"moved from {_WORDS[before]} to {_WORDS[now]} to match --val"
        if before == now:
            change = "split at a different frame because the frames have changed"
        risk = "" if now == TRAIN else ". Earlier runs may have trained on what is now held out"
        print(f"WARNING: {out}: {change}: {some_of(names)}{risk}")


def warn_of_one_recording(recordings: list[str]) -> None:
    if recordings:
        fault = f"training and validation samples come from one recording ({some_of(recordings)})"
        print(f"WARNING: {fault}: they may be similar, which makes validation too optimistic")


def report_split(out: Path, trained: int, held: int, val: int, unit: str) -> None:
    """Print both counts of a converted set, in the unit of --val (singular)."""
    print(f"{out}: {plural(trained, unit)} for training, {held} held out")
    if val and held > 2 * val:
        reason = "only whole scenes are held out, starting from the last"
        print(f"WARNING: {out}: {held} {unit}s are held out, more than twice --val {val}: {reason}")
    elif val and not held:
        remedy = "existing samples keep their split until you pass a different --val"
        print(f"WARNING: {out}: nothing is held out despite --val {val}: {remedy}")


def report_recordings(out: Path, sides: Mapping[str, str], val: int, unit: str) -> None:
    """`report_split` for {video or sequence: side}."""
    trained = sum(side != VAL for side in sides.values())
    report_split(out, trained, sum(side != TRAIN for side in sides.values()), val, unit)


# ------------------------------------------------------------------------------ released names


def split(names: list[str], count: int) -> tuple[list[str], list[str]]:
    """(training, validation), see `first_held_out`."""
    cut = first_held_out(names, count)
    if count and names[0].rpartition("/")[0] == names[cut].rpartition("/")[0]:
        print("WARNING: training and validation share a folder; metrics may be optimistic")
    return names[:cut], names[cut:]
