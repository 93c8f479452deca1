"""The scores of a run's validations, and what follows: which weights are the best, and whether
the training still helps.

WORKSPACE/progress.json holds it, for later starts of the run and for scripts:

    {"best": step, "verdict": text, "scores": {step: {"own": {measure: score}, "reference": ...}},
     "baseline": {"name": of a method without training, "own": ..., "reference": ...}, ...}

"own" are the validation samples, "reference" others of the kind that the run's first weights were
trained on. Between 0 and 1 a "step" is a share of the way from the first weights to the last ones,
see `blends`.
"""

import hashlib
import json
import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import product
from pathlib import Path

import numpy as np

from ..config import flatten

NOTICEABLE = 0.01  # share by which a score must change to count as changed
FEW = 10  # samples: what fewer say is mostly chance
_FEW_STEPS = 50  # a shorter run is a trial
SETS = {"own": "own samples", "reference": "reference"}
Scores = dict[str, dict[str, float]]  # {"own" or "reference", or a sample: {measure: score}}


@dataclass(frozen=True)
class Measure:
    """A validation score that is followed. The first of several decides which weights are best."""

    name: str  # among the scores of a validation
    title: str
    unit: str = ""
    factor: float = 1.0  # from the score to the unit
    higher_is_better: bool = False

    @property
    def heading(self) -> str:
        """Its name, unit and direction."""
        unit = f" ({self.unit})" if self.unit else ""
        return f"{self.title}{unit} {'↑' if self.higher_is_better else '↓'}"

    def loss(self, before: float, now: float) -> float:
        """By which share of `before` the score is worse now; negative where it is better."""
        change = (now - before) / max(abs(before), 1e-12)
        return -change if self.higher_is_better else change

    def text(self, value: float, error: float = math.nan) -> str:
        """The score in its unit, and its standard error where that is known."""
        spread = f" ± {self.factor * error:.2g}" if math.isfinite(error) else ""
        return f"{self.factor * value:.4g}{spread} {self.unit}".strip()


@dataclass
class Result:
    """What weights, or a method without training, reach on some samples."""

    means: dict[str, float]  # all scores
    samples: dict[str, dict[str, float]]  # those of each sample, by its name
    pictures: dict[int, list[np.ndarray]] = field(default_factory=dict)  # of some samples: a row
    names: dict[int, str] = field(default_factory=dict)  # of the samples in `pictures`
    sets: Scores = field(default_factory=dict)  # the means of each data set; {} without labels
    # {sample: the mesh or sequence that it is from}, where several samples may share one
    sources: dict[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        """With several sets, `means` also has their scores, as "SET/score"."""
        for name, scores in self.sets.items() if len(self.sets) > 1 else ():
            self.means = self.means | {f"{name}/{key}": it for key, it in scores.items()}

    @property
    def failures(self) -> dict[str, str]:
        """{name: cause} of the samples whose prediction has failed."""
        return {name: str(row["failed"]) for name, row in self.samples.items() if "failed" in row}

    @property
    def independent(self) -> int:
        """The number of samples, counting those of one source as one."""
        return len({self.sources.get(name, name) for name in self.samples})

    def followed(self, measures: Sequence[Measure]) -> dict[str, float]:
        """The means of these measures, and the first one's of each of several sets."""
        keys = [it.name for it in measures]
        keys += [f"{name}/{measures[0].name}" for name in self.sets]
        return {key: float(self.means[key]) for key in keys if key in self.means}


def mean_over_sets(sets: Scores) -> dict[str, float]:
    """Each score's mean over the sets that have it, whatever their sizes."""
    return _means_by_key(item for scores in sets.values() for item in scores.items())


def _means_by_key(items: Iterable[tuple[str, float]]) -> dict[str, float]:
    groups = defaultdict(list)
    for key, value in items:
        groups[key].append(value)
    return {key: float(np.mean(group)) for key, group in groups.items()}


def measures_by_set(first: Measure, scores: dict[str, float]) -> list[Measure]:
    """The first measure on each set that is among scores from `Result.followed`."""
    suffix = f"/{first.name}"
    titles = {key: f"{first.title} on {key.removesuffix(suffix)}" for key in scores}
    return [replace(first, name=key, title=titles[key]) for key in scores if key.endswith(suffix)]


@dataclass
class Progress:
    """The scores of a run, the same on all ranks. allowed: share by which the best weights may be
    worse on the reference than the first ones. patience: validations in a row without better
    weights after which the run ends; 0: never. options: those of the validation, scores of others
    cannot be compared.
    """

    measures: list[Measure]
    allowed: float
    patience: int
    options: dict
    scores: dict[float, Scores] = field(default_factory=dict)  # by step, or by share of the way
    first: dict[str, Scores] = field(default_factory=dict)  # of each sample of a set, at step 0
    count: dict[str, int] = field(default_factory=lambda: {"own": 0, "reference": 0})  # samples
    baseline: dict = field(default_factory=dict)
    best: float | None = None
    run: str = ""  # `Record.name`
    scored_on: str = ""  # a digest of the names of the validation samples
    gone: list[int] = field(default_factory=list)  # steps whose weights no longer exist
    waited: int = 0  # validations since the last one that brought better weights
    last_scored: int = -1  # the last step that has counted for that
    initial: dict = field(default_factory=dict)  # the first weights' settings
    compared: dict = field(default_factory=dict)  # a `Comparison`: the final evaluation
    labels: str = ""  # a digest of the validation files

    # ------------------------------------------------------------------------------ the file

    def content(self, verdict: str = "") -> str:
        value = {"best": self.best, "verdict": verdict, "scores": self.scores, "first": self.first}
        value |= {"count": self.count, "baseline": self.baseline, "val": self.options}
        value |= {"run": self.run, "scored_on": self.scored_on, "gone": self.gone}
        value |= {"waited": self.waited, "ended": self.ended, "labels": self.labels}
        if self.initial:
            value["initial"] = self.initial
        if self.compared or self.initial.get("refine"):
            value["compared"] = self.compared
        return json.dumps(value, indent=1)

    def load(self, content: str, any_options: bool = False) -> bool:
        """Take up the scores of an earlier start of this run. False where they are of other
        options: then they are only taken with `any_options`.
        """
        try:
            stored = json.loads(content)
        except ValueError:  # damaged
            return True
        options = stored.get("val", {})
        options = json.loads(options) if isinstance(options, str) else options  # of 9c32a4c
        then = flatten(options)
        now = flatten(self.options)
        is_alike = all(then[key] == now[key] for key in then.keys() & now.keys())  # others are new
        if self.run and stored.get("run") not in (None, "", self.run):
            return True
        if not is_alike and not any_options:
            return False
        for key, row in stored["scores"].items():
            share = row.pop("share", None)  # of 9c32a4c, which counted on after the last step
            self.scores[share or json.loads(key)] = today(row)
        self.baseline = today(stored["baseline"])
        self.first = stored.get("first", {})
        self.count |= stored.get("count", {})
        self.scored_on = stored.get("scored_on", "")
        self.labels = stored.get("labels", "")
        self.gone = stored.get("gone", [])
        self.initial = stored.get("initial", {})
        self.compared = stored.get("compared", {})
        self.best = self.find_best()
        self.waited = stored.get("waited", self._count_waited())
        self.last_scored = max(self.steps, default=-1)
        return is_alike

    def drop_after(self, step: int) -> None:
        """Forget the scores of later steps, which the run has gone back from, and their blends."""
        if self.steps and self.steps[-1] > step:
            self.scores = {old: self.scores[old] for old in self.steps if old <= step}
            self.gone = [old for old in self.gone if old <= step]
            self.compared = {}
            self.scored_on = self.scored_on if self.scores else ""
            self.best = self.find_best()
            self.waited = self._count_waited()
            self.last_scored = max(self.steps, default=-1)

    def clear(self) -> None:
        """Forget all scores, as they are of other samples."""
        self.scores = {}
        self.first = {}
        self.baseline = {}
        self.compared = {}
        self.gone = []
        self.count = {"own": 0, "reference": 0}
        self.best = None

    def mark_gone(self, step: float) -> None:
        """The weights of a step no longer exist, so they cannot be the best."""
        if isinstance(step, int):
            self.gone.append(step)
        else:
            del self.scores[step]  # a blend can be made again
        self.best = self.find_best()

    # ------------------------------------------------------------------------------ scores

    def add(self, step: float, results: dict[str, Result]) -> bool:
        """Take the results of a validation. Returns whether these are the best weights so far."""
        self.scores.pop(step, None)  # the last one stands at the end
        self.scores[step] = self.followed(results)
        self.count |= {name: len(result.samples) for name, result in results.items()}
        if results["own"].sources:
            self.count["independent"] = results["own"].independent
        if step == 0:
            self.first = {name: result.samples for name, result in results.items()}
        self.scored_on = names_digest(results)
        self.best = self.find_best()
        if isinstance(step, int) and step > self.last_scored:  # not one that is scored again
            self.last_scored = step
            is_best = self.find_best(with_blends=False) in (None, step)
            self.waited = 0 if is_best else self.waited + 1
        return self.best == step

    def repeats(self, step: float, results: dict[str, Result]) -> bool:
        """Whether the weights of a step get the scores that they had, up to a GPU's rounding.

        The further measures are noisier. They count only where no digest can reveal other labels,
        as in a user's class or a packed set.
        """
        first = self.measures[0]
        for name, measure in product(SETS, [first] if self.labels else self.measures):
            then = self.score(step, name, measure)
            now = results[name].means.get(measure.name, math.nan) if name in results else math.nan
            is_new = math.isnan(then) and measure != first  # since an earlier version
            tolerance = 1e-3 if measure == first else NOTICEABLE
            if not is_new and not np.isclose(then, now, rtol=tolerance, atol=0, equal_nan=True):
                return False
        return True

    def add_baseline(self, name: str, results: dict[str, Result]) -> None:
        self.baseline = {"name": name, **self.followed(results)}

    def followed(self, results: dict[str, Result]) -> Scores:
        """The scores that are followed, the standard errors of their changes since step 0, and the
        share of the samples that have "failed", if any have.
        """
        scores: Scores = {}
        for name, result in results.items():
            scores[name] = result.followed(self.measures)
            for key in list(scores[name]):
                error = change_error(self.first.get(name, {}), result.samples, key, result.sources)
                if math.isfinite(error):
                    scores[name][f"{key} error"] = error
            if result.failures:
                scores[name]["failed"] = len(result.failures) / len(result.samples)
        return scores

    @property
    def steps(self) -> list[int]:
        return sorted(step for step in self.scores if isinstance(step, int))

    def score(self, step: float, name: str, measure: Measure | None = None) -> float:
        """A measure, or the first one, on a set; NaN where it is unknown."""
        key = (measure or self.measures[0]).name
        return self.scores.get(step, {}).get(name, {}).get(key, math.nan)

    def lost(self, step: float, name: str = "reference") -> float:
        """By which share it is worse than before the first step; NaN where that is unknown."""
        return self.measures[0].loss(self.score(0, name), self.score(step, name))

    def forgets(self, step: float) -> bool:
        """Whether these weights are better on own samples, and worse than allowed elsewhere."""
        return self.lost(step, "own") < 0 and self.lost(step) > self.allowed

    def find_best(self, with_blends: bool = True) -> float | None:
        """The step that is best on own samples, and on the reference as good as allowed."""
        best = None
        for step in self.scores if with_blends else self.steps:
            score = self.score(step, "own")
            if not math.isfinite(score) or self.lost(step) > self.allowed or step in self.gone:
                continue
            if any("failed" in scores for scores in self.scores[step].values()):
                continue
            if best is None or self.is_better(step, best):
                best = step
        return best

    def is_better(self, step: float, other: float) -> bool:
        """Whether a step is better on own samples, by the first measure in which the two differ."""
        score = lambda step, measure: self.score(step, "own", measure)
        changes = [m.loss(score(other, m), score(step, m)) for m in self.measures]
        return next((change < 0 for change in changes if change < 0 or change > 0), False)

    @property
    def ended(self) -> bool:
        """Whether `patience` validations in a row have brought nothing better."""
        return bool(self.patience) and self.waited >= self.patience

    def _count_waited(self) -> int:
        best = self.find_best(with_blends=False)
        return 0 if best is None else sum(step > best for step in self.steps)

    def describe(self, step: float) -> str:
        """For log.txt: all scores of a step, with the standard error of the change since step 0."""
        parts = []
        for name, scores in self.scores[step].items():
            texts = []
            for it in [*self.measures, *measures_by_set(self.measures[0], scores)]:
                value = scores.get(it.name, math.nan)
                if math.isfinite(value) or it == self.measures[0]:
                    error = scores.get(f"{it.name} error", math.nan)
                    texts.append(f"{it.title} {it.text(value, error)}")
            parts.append(f"{label(step) if name == 'own' else name}: {', '.join(texts)}")
        return "; ".join(parts)


def advice(steps: int | None = None) -> str:
    """For a run in which nothing has improved. steps: its length, if that is known."""
    if steps is not None and steps < _FEW_STEPS:
        too_few = "1 step is" if steps == 1 else f"{steps} steps are"
        return f"{too_few} too few to expect a gain"
    return "See `If nothing improved` in docs/fine-tuning.md"


def names_digest(results: dict[str, Result]) -> str:
    """A digest of the names of the samples that were scored."""
    names = {name: sorted(result.samples) for name, result in results.items()}
    return hashlib.sha256(json.dumps(names, sort_keys=True).encode()).hexdigest()[:16]


def read_progress(path: Path) -> dict:
    """The content of a progress.json; {} if it is missing or damaged."""
    try:
        return json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return {}


def is_out_of_patience(path: Path, patience: int | None, step: int) -> bool:
    """Whether, by its progress.json, a run at this step has had so many validations in a row
    without better weights.
    """
    stored = read_progress(path)
    if not stored:
        return False
    rows = stored["scores"].items()
    steps = [int(key) for key, row in rows if key.isdigit() and "share" not in row]
    if not patience or max(steps, default=0) > step:
        return False
    if "waited" in stored:
        return stored["waited"] >= patience
    since_best = sum(scored > (stored["best"] or 0) for scored in steps)  # up to 6f41629
    return stored.get("ended", False) and since_best >= patience


def has_no_gain(path: Path) -> bool:
    """Whether, by its progress.json, a run has ended with the verdict NOTHING IMPROVED."""
    return read_progress(path).get("verdict", "").startswith("NOTHING IMPROVED")


def today(row: dict) -> dict:
    """Scores with today's name of the second set, "kept" in 9c32a4c."""
    return {"reference" if key == "kept" else key: value for key, value in row.items()}


def label(step: float) -> str:
    """What the weights with these scores are called."""
    return f"step {step}" if isinstance(step, int) else f"{step:.0%} of the way"


def change_error(before: dict, now: dict, measure: str, sources: dict | None = None) -> float:
    """Standard error of the mean change of a score, over the samples that have it both times."""
    score = lambda samples, name: samples[name].get(measure, math.nan)
    changes = {name: score(now, name) - score(before, name) for name in before if name in now}
    finite = [name for name, change in changes.items() if math.isfinite(change)]
    return standard_error(((sources or {}).get(name, name), changes[name]) for name in finite)


def standard_error(values: Iterable[tuple[str, float]]) -> float:
    """Of the mean of values, given with their sources. Those of one source count as one."""
    means = list(_means_by_key(values).values())
    return float(np.std(means, ddof=1) / len(means) ** 0.5) if len(means) > 1 else math.nan


def aligned(rows: list[list[str]]) -> list[str]:
    """Lines of a text table, whose first column is on the left."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = []
    for first, *cells in rows:
        right = [cell.rjust(width) for cell, width in zip(cells, widths[1:], strict=True)]
        lines.append("  ".join([first.ljust(widths[0]), *right]))
    return lines


# ------------------------------------------------------------------------------ released names
# The closing lines of 0.12, for programs that call these methods. A run uses report.py.


def _table(it: Progress) -> list[list[str]]:
    """Rows of cells, the head first: before, best, last, and the method without training."""
    last = it.steps[-1]
    columns: dict[str, float] = {"before": 0} if 0 in it.scores else {}
    if it.best is not None:
        columns[f"best, {label(it.best)}"] = it.best
    columns[f"last, {label(last)}"] = last
    rows = [["", *columns]]
    if it.baseline:
        rows[0].append(it.baseline["name"])
    for name, title in SETS.items():
        for measure in it.measures:
            row = [f"{measure.title}, {it.count[name]} {title}"]
            for step in columns.values():
                error = it.scores[step].get(name, {}).get(f"{measure.name} error", math.nan)
                row.append(measure.text(it.score(step, name, measure), error))
            if it.baseline:
                value = it.baseline.get(name, {}).get(measure.name, math.nan)
                row.append(measure.text(value))
            if any(not cell.startswith("nan") for cell in row[1:]):
                rows.append(["" if cell.startswith("nan") else cell for cell in row])
    return rows


def _legend(it: Progress) -> str:
    """What the terms in the table mean."""
    parts = ["own samples: your validation set"]
    if it.count["reference"]:
        parts.append("reference: data like the initial weights' training data (val.keep)")
    if any("±" in cell for row in _table(it) for cell in row):
        parts.append("±: standard error of the change since step 0")
    return "; ".join(parts)


def _verdict(it: Progress) -> str:
    """What the table says, in a few sentences; nothing without a score after the start."""
    if it.best is None or it.steps == [0]:
        return ""
    own = f"{it.measures[0].title} of own samples"
    found = f"the best weights are those of {label(it.best)}: infer.py and eval.py take them"
    if 0 not in it.scores:
        return f"{found}{_doubts(it)}"
    gain = -it.lost(it.best, "own")
    if gain >= NOTICEABLE:
        return f"{own}: {gain:.0%} better than before; {found}{_doubts(it)}"
    gains = {step: -it.lost(step, "own") for step in it.steps if it.forgets(step)}
    most = max(gains, key=lambda step: gains[step], default=0)
    if most and gains[most] >= NOTICEABLE:
        return (
            f"{own}: {gains[most]:.0%} better than before at step {most}, but"
            f" {it.lost(most):.0%} worse there on the reference. val.keep_within allows"
            f" {it.allowed:.0%}, so best.pt holds the weights of {label(it.best)}: lower"
            f" the learning rate, or raise val.keep_within{_doubts(it)}"
        )
    kept = "the initial weights were kept"
    if it.best:
        kept = f"the best weights, of {label(it.best)}, gained less than {NOTICEABLE:.0%}"
    return f"NOTHING IMPROVED: {kept}; {advice(it.steps[-1])}{_doubts(it)}"


def _doubts(it: Progress, with_own: bool = True) -> str:
    """What speaks against the best weights: scores that fell, a rival, too few samples.
    with_own: also by the scores of own samples.
    """
    text = ""
    worse = []
    better = []
    for name, title in SETS.items():
        for measure in it.measures if with_own or name != "own" else ():
            before = it.score(0, name, measure)
            now = it.score(it.best or 0, name, measure)
            if measure.loss(before, now) >= NOTICEABLE:
                change = f"{measure.text(before)} to {measure.text(now)}"
                worse.append(f"{measure.title} of {title}, {change}")
            rival = it.baseline.get(name, {}).get(measure.name, math.nan)
            if name == "own" and measure.loss(rival, now) > 0:
                better.append(f"{measure.title} {measure.text(rival)}")
    if worse:
        text += f". Worse than before: {'; '.join(worse)}"
    if better:
        than = " than the network alone" if it.compared else ""
        text += f". {it.baseline['name']} is still better{than}: {', '.join(better)}"
    if it.count["own"] < FEW:
        few = f"only {it.count['own']} own samples are held out"
        text += f". WARNING: {few}, and the scores of fewer than {FEW} are mostly chance"
    return text


Progress.table = _table  # pyright: ignore
Progress.legend = _legend  # pyright: ignore
Progress.verdict = _verdict  # pyright: ignore
Progress.doubts = _doubts  # pyright: ignore
