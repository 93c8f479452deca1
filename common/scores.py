"""Metrics, their values on a set of samples, and the tables of train.py and eval.py."""

import math
import sys
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from .errors import plural

Scores = dict[str, dict[str, float]]  # {"own" or "reference", a set or a sample: {measure: score}}


@dataclass(frozen=True)
class Measure:
    """A tracked validation metric. The first in a list of measures selects the best weights."""

    name: str  # its key in the validation's scores
    title: str
    unit: str = ""
    factor: float = 1.0  # multiplies the raw score to convert it to `unit`
    higher_is_better: bool = False

    @property
    def heading(self) -> str:
        """The title, the unit and an arrow that points in the better direction."""
        unit = f" ({self.unit})" if self.unit else ""
        return f"{self.title}{unit} {'↑' if self.higher_is_better else '↓'}"

    def loss(self, before: float, now: float) -> float:
        """Returns the relative change from `before` to `now`: > 0 if worse, < 0 if better."""
        change = (now - before) / max(abs(before), 1e-12)
        return -change if self.higher_is_better else change

    def text(self, value: float) -> str:
        """Formats `value` in the display unit."""
        return f"{self.factor * value:.4g} {self.unit}".strip()


@dataclass
class Result:
    """The scores of a model, or of a training-free baseline, on a set of samples."""

    means: dict[str, float]  # {metric: mean}, for all metrics
    samples: dict[str, dict[str, float]]  # {sample name: its scores}
    # a row of images for each visualized sample
    pictures: dict[int, list[np.ndarray]] = field(default_factory=dict)
    names: dict[int, str] = field(default_factory=dict)  # names of the samples in `pictures`
    sets: Scores = field(default_factory=dict)  # the means of each data set; {} without labels

    def __post_init__(self) -> None:
        """If there are several data sets, adds each one's scores to `means` as "SET/score"."""
        for name, scores in self.sets.items() if len(self.sets) > 1 else ():
            self.means = self.means | {f"{name}/{key}": it for key, it in scores.items()}

    @property
    def failures(self) -> dict[str, str]:
        """{name: cause} of the samples whose prediction has failed."""
        return {name: str(row["failed"]) for name, row in self.samples.items() if "failed" in row}

    def followed(self, measures: Sequence[Measure]) -> dict[str, float]:
        """Returns {metric: mean} for the metrics in `measures`.

        With several data sets, also includes the first metric on each set, as "SET/metric".
        """
        keys = [it.name for it in measures]
        keys += [f"{name}/{measures[0].name}" for name in self.sets]
        return {key: float(self.means[key]) for key in keys if key in self.means}


def mean_over_sets(sets: Scores) -> dict[str, float]:
    """Averages each metric over the data sets that have it, weighting all sets equally."""
    return _means_by_key(item for scores in sets.values() for item in scores.items())


def _means_by_key(items: Iterable[tuple[str, float]]) -> dict[str, float]:
    groups = defaultdict(list)
    for key, value in items:
        groups[key].append(value)
    return {key: float(np.mean(group)) for key, group in groups.items()}


def measures_by_set(first: Measure, scores: dict[str, float]) -> list[Measure]:
    """Returns a copy of the metric `first` for each of its per-set keys in `scores`.

    Such keys have the form "SET/metric", as in `Result.followed`.
    """
    suffix = f"/{first.name}"
    titles = {key: f"{first.title} on {key.removesuffix(suffix)}" for key in scores}
    return [replace(first, name=key, title=titles[key]) for key in scores if key.endswith(suffix)]


def standard_error(values: Iterable[tuple[str, float]]) -> float:
    """Returns the standard error of the mean of the values in (source, value) pairs.

    Values from the same source, such as one sequence, are averaged first and count as one.
    """
    means = list(_means_by_key(values).values())
    return float(np.std(means, ddof=1) / len(means) ** 0.5) if len(means) > 1 else math.nan


# ------------------------------------------------------------------------------ tables

_Means = Mapping[str, float]


def metric_table(caption: str, measures: Sequence[Measure], methods: Mapping[str, _Means]) -> str:
    """Formats a table with a row for each defined metric and a column for each method."""
    rows = [["", *methods]]
    for measure in measures:
        cells = [cell(measure, _get(means, measure)) for means in methods.values()]
        if any(cells):
            rows.append([heading(measure), *cells])
    return "\n".join([caption, *aligned(rows)]).strip("\n") if rows[1:] else caption


def about_failures(method: str, causes: Mapping[str, str], count: int, noun: str) -> list[str]:
    """Returns one warning for each distinct cause of failed predictions.

    causes: {sample: cause} for the failed samples. count: the total number of samples.
    """
    lines = []
    for cause in dict.fromkeys(causes.values()):
        names = [str(name) for name in causes if causes[name] == cause]
        listed = ", ".join(names[:5]) + " ..." * (len(names) > 5)
        failed = f"{method} failed on {len(names)} of {plural(count, noun)} ({listed})"
        effect = "Failures count as misses, and leave the other metrics undefined"
        lines.append(f"WARNING: {failed}: {cause}. {effect}")
    return lines


def aligned(rows: list[list[str]]) -> list[str]:
    """Formats `rows` as table lines: the first column left-aligned, the others right-aligned."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = []
    for first, *cells in rows:
        right = [cell.rjust(width) for cell, width in zip(cells, widths[1:], strict=True)]
        lines.append("  ".join([first.ljust(widths[0]), *right]))
    return lines


def label(step: float) -> str:
    """Returns "step 100" for an integer `step`, or "40% of the way" for a weight blend of 0.4."""
    return f"step {step}" if isinstance(step, int) else f"{step:.0%} of the way"


def run_table(
    caption: str,
    measures: Sequence[Measure],
    scores: Mapping[float, Scores],
    step: float,
    baseline: dict[str, Any],
) -> list[str]:
    """Returns the lines of a run's final table: the scores of `step`, beside those of step 0.

    baseline: {"name": of an untrained method, "own": its scores, "reference": ...}, or {}.
    """
    first = measures[0]
    metrics = [("own", it) for it in [*measures, *measures_by_set(first, scores[step]["own"])]]
    metrics.append(("reference", replace(first, title=f"reference {first.title}")))
    has_change = 0 in scores and step != 0
    rows = [["", "before", "after", "change"] if has_change else ["", label(step)]]
    if baseline:
        rows[0].append(baseline["name"])
    for name, measure in metrics:
        columns = (scores.get(0, {}), scores[step], baseline)
        before, after, rival = (_get(column.get(name, {}), measure) for column in columns)
        if not math.isfinite(after):
            continue
        cells = [cell(measure, after)]
        if has_change:
            cells = [cell(measure, before), *cells, _change(measure, before, after)]
        rows.append([heading(measure), *cells, *([cell(measure, rival)] if baseline else [])])
    return [caption, *aligned(rows)]


def _change(measure: Measure, before: float, after: float) -> str:
    """The signed change in per cent. For a metric in dB, which is a ratio already, in dB."""
    if not math.isfinite(after - before):
        return ""
    if measure.unit == "dB":
        return f"{after - before:+.2f} dB"
    return f"{(after - before) / abs(before):+.1%}" if before else ""


def _get(means: _Means, measure: Measure) -> float:
    return means.get(measure.name, math.nan)


def cell(measure: Measure, value: float) -> str:
    if not math.isfinite(value):
        return ""
    value *= measure.factor
    return f"{value:.0f}" if abs(value) >= 1000 else f"{value:#.4g}"


def heading(measure: Measure) -> str:
    """Returns the metric's title and unit, with an arrow that points in the better direction.

    Uses words instead if stdout cannot encode the arrow.
    """
    if "↑".encode(getattr(sys.stdout, "encoding", None) or "utf-8", "ignore"):
        return measure.heading
    return measure.heading.replace(" ↑", ", higher is better").replace(" ↓", ", lower is better")
