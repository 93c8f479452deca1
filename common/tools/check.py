"""Code shared by the five `tools/data.py check` commands.

Examines every scene on all cores, and writes the bad ones to a list that training can exclude. The
rule for stopping a run is in verdict.py.
"""

import argparse
import json
from argparse import Namespace
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import chain
from multiprocessing import get_context
from pathlib import Path
from typing import NamedTuple, TypeVar

import cv2

from .. import config, verdict
from ..bars import progress_bar
from ..errors import caught, is_io_error, plural
from ..files.outputs import Item, Outputs, check_file, unstaged
from ..files.tables import names_as_text
from ..system import CAN_FORK, cores
from ..verdict import Examine, Finding

SCENES = 12  # number of scenes sampled without --all

T = TypeVar("T")

_examine: Callable[[list[int]], list]  # set in each worker process by `start_worker`


class Scope(NamedTuple):
    """The options of `check`: which scenes to examine, and where to list the bad ones."""

    all: bool = False  # every scene, not a sample
    workers: int | None = None  # None: one for each core
    exclude: Path | None = None


SAMPLE = Scope()
ALL = Scope(all=True)


def add_options(command: argparse.ArgumentParser, key: str, is_all: bool = False) -> None:
    """Adds --all, --exclude and --workers to the `check` subcommand.

    key: the config key that takes the exclusion list. is_all: make --all the default.
    """
    add = command.add_argument
    words = "check labels against images in every scene" + (" (the default)" if is_all else "")
    add("--all", action="store_true", default=is_all, help=words)
    words = f"write the names of bad scenes to FILE, for `{key}` in training; implies --all"
    add("--exclude", type=Path, metavar="FILE", help=words)
    words = "number of worker processes (Linux only); default: all cores"
    add("--workers", type=config.number(int, 1), help=words)


def examine(
    count: int, some: Examine, scope: Scope, run: int = 1, together: int = 1
) -> dict[int, Finding]:
    """Checks all `count` scenes if `scope.all`, or else a sample. Returns {index: finding}.

    some(indices): checks those scenes and returns their findings.
    run: the number of consecutive scenes per random draw, when sampling.
    together: the number of scenes per call of `some`, when checking all.
    """
    if not scope.all:
        return verdict.sample(count, some, SCENES, run)
    findings = chain.from_iterable(_map(some, count, together, scope))
    return dict(enumerate(progress_bar(findings, "compare", count, unit="scene")))


def read_all(
    count: int, read: Callable[[int], T | None], scope: Scope, unit: str
) -> tuple[list[T], dict[int, str]]:
    """Calls read(index) for all `count` scenes, using the workers of `scope`.

    Returns the results that are not None, in order, and {index: error message} for the scenes that
    raised OSError or ValueError.
    """

    def attempt(item: int) -> tuple[T | None, str | None]:
        try:
            return read(item), None
        except (OSError, ValueError) as error:
            return None, caught(error)

    together = min(max(count // (4 * (scope.workers or cores())), 1), 64)
    some = lambda items: list(map(attempt, items))
    outcomes = chain.from_iterable(_map(some, count, together, scope))
    results, unusable = [], {}
    for item, (result, error) in enumerate(progress_bar(outcomes, "check", count, unit=unit)):
        if error is not None:
            unusable[item] = error
        elif result is not None:
            results.append(result)
    return results, unusable


def _map(
    some: Callable[[list[int]], list[T]], count: int, together: int, scope: Scope
) -> Iterator[list[T]]:
    parts = [list(range(at, min(at + together, count))) for at in range(0, count, together)]
    workers = min(scope.workers or cores(), len(parts))
    if workers <= 1 or not CAN_FORK:
        yield from map(some, parts)
        return
    # Forked workers inherit the function and its data set, so neither has to be pickled
    with ProcessPoolExecutor(workers, get_context("fork"), start_worker, (some,)) as pool:
        yield from pool.map(work, parts)


def start_worker(some: Callable[[list[int]], list]) -> None:
    global _examine
    _examine = some
    cv2.setNumThreads(0)


def work(items: list[int]) -> list:
    return _examine(items)


def report(
    findings: dict[int, Finding],
    unusable: dict[int, str],
    scope: Scope,
    name_of: Callable[[int], str],
    as_json: bool = False,
) -> list[str]:
    """Returns a line for each bad scene, and writes their names to `scope.exclude` if it is set.

    unusable: {index: why the scene cannot be trained on}. A line tells the user to change a setting
    only if the fault is proven for the whole set.
    """
    for line in verdict.failures(it for item, it in findings.items() if item not in unusable):
        print(line)
    proven = {finding.name for finding in verdict.proof(findings.values())}
    lines = dict(unusable)
    for item, finding in findings.items():
        if finding.fault:
            lines[item] = f"{finding.name}: {finding.describe(order=finding.name in proven)}"
    if scope.exclude:
        bad = [item for item in sorted(lines) if not is_io_error(lines[item])]  # as it may pass
        write_names(scope.exclude, list(map(name_of, bad)), as_json)
    return [lines[item] for item in sorted(lines)]


def write_names(path: Path, names: list[str], as_json: bool) -> None:
    """Write the names of bad scenes, one a line or as a JSON list."""
    text = json.dumps(names) if as_json else names_as_text(path, names)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, encoding="utf-8")
    print(f"{unstaged(path)}: {plural(len(names), 'name')} to exclude")


# ------------------------------------------------------------------------------ its files


@contextmanager
def writing(args: Namespace) -> Iterator[tuple[Path, Scope]]:
    """Yields where to write the --out image, and the scope with where to write the --exclude list.

    Users edit that list, so it follows the rule of files/outputs.py. So does an image inside the
    data set. Any other may replace any file except a checkpoint.
    """
    image = Path(args.out)
    with ExitStack() as stack:

        def staged(path: Path, option: str) -> Path:
            outputs, item = file_output(path, "check", args.root, args.overwrite, option)
            outputs.check([item])
            return stack.enter_context(outputs.staging(item)) / path.name

        if Path(args.root).resolve() in image.resolve().parents:
            image = staged(image, "--out")
        else:
            check_file(image, [])
        exclude = args.exclude and staged(args.exclude, "--exclude")
        yield image, Scope(args.all or bool(exclude), args.workers, exclude)


def file_output(
    path: Path, command: str, root: str, overwrite: bool, option: str = "--exclude"
) -> tuple[Outputs, Item]:
    """Returns the `Outputs` and `Item` of a result that is the single file `path`."""
    outputs = Outputs(path.parent, command, [root], overwrite, f"name for {option}")
    return outputs, Item(path.name, [path.name])
