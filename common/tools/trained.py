"""For eval.py: finds the samples that its checkpoints were trained on, by their runs' lists."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from .. import dist, watch
from ..bars import progress_bar
from ..class_overlap import index_of, is_listed, marks_of
from ..overlap import HeldOut, Places, Sample, Trained, read_trained, warning_instead
from ..run_data import Opened

_Found = tuple[dict[int, Places], dict[str, Any]]


def find_trained(
    weights: Iterable[str | Path],
    sets: Callable[[], Sequence[Opened]],
    keeps_all: bool,
    limit: int | None = None,
) -> _Found:
    """Returns {a set's position: what to leave out of it}, and the entry for the JSON file.

    All ranks call this. If one run has trained on every sample, that is taken to be meant.

    sets(): returns the evaluation sets. It is called only if a run has a list.
    keeps_all: only warn, as for a benchmark.
    limit: only the first so many remaining samples of a set will be scored. A class is read no
    further, and its unread items are left out too.
    """
    lists = {str(name): read_trained(name, print) for name in weights} if dist.is_main() else {}
    if not dist.gather(any(map(any, lists.values())))[0]:
        return {}, {}
    held_out = None
    with warning_instead("compare the evaluation samples with the training data", print):
        held_out = HeldOut("evaluation", sets(), print)
    found: list[_Found] = []
    dist.first(lambda: found.append(_find(lists, held_out, keeps_all, limit)))
    return dist.gather(found)[0][0]


def _find(
    lists: Mapping[str, Trained], held_out: HeldOut | None, keeps_all: bool, limit: int | None
) -> _Found:
    if held_out is None:
        return {}, {}
    by_run = {name: held_out.copies_of(trained, f"in {name}") for name, trained in lists.items()}
    unread = []
    for opened in held_out.sets:
        unread += _check_class(opened, lists, by_run, limit)
    if any(opened.user_set for opened in held_out.sets):
        _tell_of_unlisted(lists)
    for found in by_run.values():
        held_out.found = found | held_out.found
    if not held_out.found:
        return dict(enumerate(held_out.places(unread))) if unread else {}, {}
    is_kept = keeps_all or any(map(held_out.has_only, by_run.values()))
    if not is_kept and held_out.has_only(held_out.found):
        raise ValueError(f"{held_out.describe()}: compare these checkpoints on other data")
    print(held_out.warning(is_kept))
    about = {"trained_on": {"samples": len(held_out.found), "left_out": not is_kept}}
    return {} if is_kept else dict(enumerate(held_out.places(unread))), about


def _check_class(
    opened: Opened,
    lists: Mapping[str, Trained],
    by_run: Mapping[str, dict[Sample, str]],
    limit: int | None,
) -> list[str]:
    """Adds a class's copies to `by_run`. Returns the paths of the items that it has not read."""
    source = opened.user_set
    if source is None or not any(it.items or it.item_frames for it in lists.values()):
        return []
    paths = list(opened.paths())
    remaining = 0
    names = progress_bar(opened.names(), f"looking for copies in {source.name}", delay=1)
    for place, name in enumerate(names):
        if remaining == limit:
            return paths[place:]
        watch.progress()
        index = index_of(name)
        marks = {} if index is None else marks_of(source, index)
        runs = [run for run, trained in lists.items() if is_listed(marks, trained)]
        for run in runs:
            by_run[run][paths[place]] = f"in {run}"
        remaining += not runs
    return []


def _tell_of_unlisted(lists: Mapping[str, Trained]) -> None:
    for name, trained in lists.items():
        if trained.unlisted:
            classes = " and ".join(sorted(trained.unlisted))
            fault = f"the run of {name} may have listed only part of {classes}"
            print(f"WARNING: {fault}: items that it was trained on can still be scored")
