"""What a validation returns: its metrics, and their values on a set of samples."""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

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
