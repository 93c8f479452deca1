"""`eval.py --checkpoint A B C`: scores several checkpoints on the same samples, and compares them.

    add_checkpoints(parser)
    names = named_checkpoints(args, load_model)          refuses a wrong name
    places, about = find_trained(names.values(), ...)    what any of them was trained on
    runs = score_each(args, names, score)                one network in memory at a time
    compared = compare(measures, {label: Result}, ...)
    print(table(caption, measures, compared, baselines))
    report(out, runs, {caption: compared})

A difference is that of two columns of the table. Its standard error is the paired one: of the mean
of the differences on each sample. The frames of a clip or sequence are averaged first, and count as
one unit, as they are not independent.
"""

import gc
import math
from argparse import ArgumentParser, Namespace
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import torch

from .. import dist
from ..borrowed import borrowing
from ..scores import Measure, Result, aligned, cell, heading, standard_error
from ..weights import NAMES
from .results import comparison, with_benchmark, write_results

T = TypeVar("T")
Comparison = dict[str, Any]  # see `compare`


class Run(NamedTuple):
    """What `--out` holds if a checkpoint is scored alone."""

    content: dict[str, Any]  # for JSON
    rows: list[dict[str, Any]]  # for CSV, with the checkpoint's label as "method"
    benchmark: dict[str, Any] | None = None  # from `Benchmark.result`


# ------------------------------------------------------------------------------ scoring


def add_checkpoints(parser: ArgumentParser, names: str = NAMES) -> None:
    words = f"{names}. Several are compared on the same samples; default: base"
    parser.add_argument("--checkpoint", nargs="+", action="extend", help=words)


def named_checkpoints(args: Namespace, load: Callable[[str], object]) -> dict[str, str]:
    """Returns {label in tables and files: name} for --checkpoint.

    load(name): raises if the folder cannot use these weights. Of several, each is tried at once.
    """
    names = args.checkpoint or ["base"]
    if len(names) > 1:
        for name in dict.fromkeys(names):
            with borrowing():  # which reads little of the file
                load(name)
            gc.collect()
    stems = Counter(Path(name).stem for name in set(names))
    labelled = {}
    for number, name in enumerate(names, 1):
        label = Path(name).stem if stems[Path(name).stem] == 1 else name
        labelled[f"{label} ({number})" if label in labelled else label] = name
    return labelled


def score_each(
    args: Namespace, names: Mapping[str, str], score: Callable[[str, Namespace], T]
) -> dict[str, T]:
    """Returns {label: score(label, arguments)}. `score` must keep no reference to its network.

    It gets its own copy of `args`, in which `checkpoint` is one name. So the settings that it takes
    from those weights do not reach the next.
    """
    scored = {}
    for label, name in names.items():
        if scored:
            gc.collect()
            if torch.cuda.is_initialized():
                torch.cuda.empty_cache()
        own = deepcopy(args)
        own.checkpoint = name
        scored[label] = score(label, own)
    return scored


# ------------------------------------------------------------------------------ comparing


def compare(
    measures: Sequence[Measure],
    results: Mapping[str, Result],
    noun: str,
    units: Mapping[str, str] | None = None,
) -> Comparison:
    """Compares each checkpoint's result with the first. ValueError if their samples differ.

    noun: the word for a sample. units: {sample: its clip or sequence}; one without is its own unit.

    Returns {"noun", "samples", "units", "means": {label: {metric: mean}}, "differences": {label:
    {metric: {"difference", "standard_error"}}}}. A value that is not defined is NaN. That includes
    a mean that lacks a sample on which another checkpoint has the metric.
    """
    (first, reference), *others = results.items()
    for label, result in others:
        if lacking := sorted(reference.samples.keys() ^ result.samples.keys()):
            fault = f"only one of them has a score for the {noun} {lacking[0]}"
            raise ValueError(f"{first} and {label} cannot be compared, as {fault}")
    unit_of = {sample: (units or {}).get(sample, sample) for sample in reference.samples}
    means: dict[str, dict[str, float]] = {label: {} for label in results}
    differences: dict[str, dict[str, dict[str, float]]] = {label: {} for label, _ in others}
    for name in (measure.name for measure in measures):
        values = {label: _finite_values(result, name) for label, result in results.items()}
        defined = set().union(*values.values())
        for label, result in results.items():
            is_whole = len(values[label]) == len(defined)
            means[label][name] = result.means.get(name, math.nan) if is_whole else math.nan
        for label, _ in others:
            difference = means[label][name] - means[first][name]
            error = math.nan
            if math.isfinite(difference):
                own, before = values[label], values[first]
                error = standard_error((unit_of[it], own[it] - before[it]) for it in own)
            differences[label][name] = {"difference": difference, "standard_error": error}
    counts = {"noun": noun, "samples": len(unit_of), "units": len(set(unit_of.values()))}
    return counts | {"means": means, "differences": differences}


def _finite_values(result: Result, metric: str) -> dict[str, float]:
    values = {sample: row.get(metric) for sample, row in result.samples.items()}
    return {sample: it for sample, it in values.items() if it is not None and math.isfinite(it)}


def table(
    caption: str,
    measures: Sequence[Measure],
    compared: Comparison,
    baselines: Mapping[str, Mapping[str, float]] | None = None,
    group: str = "sequence",
) -> str:
    """A row for each defined metric, and a column for each method and each difference.

    baselines: {name: means} of further methods on the same samples.
    group: the word for a unit of several samples.
    """
    first = next(iter(compared["means"]))
    methods = dict(baselines or {}) | compared["means"]
    differences = compared["differences"]
    rows = [["", *methods, *(f"{label} - {first}" for label in differences)]]
    for measure in measures:
        cells = [cell(measure, means.get(measure.name, math.nan)) for means in methods.values()]
        cells += [_difference(measure, **found[measure.name]) for found in differences.values()]
        if any(cells):
            rows.append([heading(measure), *(it or "-" for it in cells)])
    counts = [str(compared["samples"])] * len(methods)
    rows.append([f"{compared['noun']}s", *counts, *[""] * len(differences)])
    lines = [caption, *(line.rstrip() for line in aligned(rows))]
    if differences:
        lines.append(_about_errors(compared, group))
    return "\n".join(lines).strip("\n")


def _difference(measure: Measure, difference: float, standard_error: float) -> str:
    if not math.isfinite(difference):
        return ""
    text = f"{measure.factor * difference:+.4g}"
    if math.isfinite(standard_error):
        text += f" ± {measure.factor * standard_error:.2g}"
    return text


def _about_errors(compared: Comparison, group: str) -> str:
    unit = compared["noun"] if compared["units"] == compared["samples"] else group
    if compared["units"] < 2:
        return f"a single {unit} gives no standard error"
    return f"±: the paired standard error, over {compared['units']} {unit}s"


# ------------------------------------------------------------------------------ files


def write_runs(path: Path, runs: Mapping[str, Run], compared: Mapping[str, Comparison]) -> None:
    """Writes `--out`. A CSV file gets the rows of all runs.

    The JSON file is that of the last run. If there are several, "checkpoints" has that of each, and
    "comparison" has `compared`, {caption of a table: its `compare`}.
    """
    contents, rows = {}, []
    for label, run in runs.items():
        contents[label], own = with_benchmark(*run)
        is_first = len(contents) == 1  # the others repeat its baselines
        rows += [row for row in own if is_first or row.get("method", label) == label]
    content = list(contents.values())[-1]
    if len(runs) > 1:
        content = content | {"checkpoints": contents, "comparison": compared}
    write_results(path, content, rows)


def report(
    paths: Iterable[Path | None], runs: Mapping[str, Run], compared: Mapping[str, Comparison]
) -> None:
    """Ends an eval.py: writes its `--out`, and prints each run's result on a benchmark."""
    if not dist.is_main():
        return
    for path in filter(None, paths):
        write_runs(path, runs, compared)
        print(path)
    for run in runs.values():
        if run.benchmark:
            print(comparison(run.benchmark))
