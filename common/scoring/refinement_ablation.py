"""A fine-tuning's final evaluation, which also decides whether OpenCV's refinement still helps.

Validation scores the network alone, and maybe with cheaper settings than infer.py's. Such a run
ends by scoring the initial and the best weights on a few held-out samples, both as infer.py will
run the result.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from ..options.settings import Settings
from .history import Measure, Result

_Means = dict[str, float]
WAYS = ("alone", "refined")


class Refinement(NamedTuple):
    """What a trainer gives its `Validation`."""

    initial: Callable[[], Settings]  # those of the initial weights; called at step 0 only
    # Of the model as it is, in both WAYS; the first is enough if the settings do not refine
    score: Callable[[Settings], Sequence[Result]]
    deciding: Sequence[str] = ()  # measures that count beside the first one
    describe: Callable[[Settings], str] = lambda _: ""  # in words, apart from the refinement
    validated: Settings = {}  # what the validation uses in place of the result's settings
    baseline: Callable[[], Result] | None = None  # on the samples of `score`
    limit: str = ""  # in words, why `score` may have fewer samples than the validation
    unscored: Callable[[Settings], str] = lambda _: ""  # as `describe`, what only infer.py applies


@dataclass
class Comparison:
    """The scores in both WAYS. progress.json keeps them."""

    step: float  # of the best weights
    samples: int
    before: dict[str, _Means]
    best: dict[str, _Means]
    refine: bool = True
    baseline: _Means = field(default_factory=dict)
    has_same_settings: bool = False  # up to 0.12, `before` had those of the initial weights
    settings: str = ""  # of both, from `Refinement.describe`
    independent: int = 0  # see `Result`; 0: all samples

    def describe(self, measures: Sequence[Measure]) -> str:
        """For log.txt: the scores before and after training, in both WAYS."""
        parts = []
        for way, best in self.best.items():
            for it in (it for it in measures if it.name in best):
                before = it.text(self.before[way].get(it.name, math.nan))
                name = f"refined {it.title}" if way == "refined" else it.title
                parts.append(f"{name} {before} -> {it.text(best[it.name])}")
        return ", ".join(parts)

    def choose(self, measures: Sequence[Measure], deciding: Sequence[str] = ()) -> None:
        """Keep the refinement unless it is worse, by the summed relative changes of the first
        measure and the `deciding` ones. The others break a tie.
        """
        changes = {it.name: _loss(it, self.best["refined"], self.best["alone"]) for it in measures}
        changes = {name: value for name, value in changes.items() if math.isfinite(value)}
        change = sum(changes.get(name, 0) for name in {measures[0].name, *deciding})
        self.refine = (change or sum(changes.values())) >= 0


def means_of(results: Sequence[Result], measures: Sequence[Measure]) -> dict[str, Any]:
    """`before` or `best` of a `Comparison`, from what `Refinement.score` returns."""
    return dict(zip(WAYS, [it.followed(measures) for it in results], strict=False))


def _loss(measure: Measure, before: _Means, now: _Means) -> float:
    return measure.loss(before.get(measure.name, math.nan), now.get(measure.name, math.nan))


# ------------------------------------------------------------------------------ released names

from .history import NOTICEABLE, advice, label


def _table(found: Comparison, measures: Sequence[Measure]) -> list[list[str]]:
    rows = [[f"as infer.py runs, {found.samples} own samples", "before", "best"]]
    for measure in measures:
        for way in found.before if measure.name in found.before["alone"] else ():
            scores = (it[way].get(measure.name, math.nan) for it in (found.before, found.best))
            rows.append([f"{measure.title}, {way}", *map(measure.text, scores)])
    return rows


def _verdict(found: Comparison, measures: Sequence[Measure], steps: int | None = None) -> str:
    """What infer.py gave before, against what it gives now. steps: that the run has made."""
    first, *others = measures
    before = found.before.get("refined", found.before["alone"])
    now = found.best["refined" if found.refine else "alone"]

    def change(it: Measure) -> str:
        old, new = (it.text(means.get(it.name, math.nan)) for means in (before, now))
        return f"{it.title} from {old} to {new}"

    gain = -_loss(first, before, now)
    taken = f"the weights of {label(found.step)} {'with' if found.refine else 'without'}"
    text = f"infer.py and eval.py take {taken} refinement: {change(first)}"
    if gain >= NOTICEABLE:
        text += f", {gain:.0%} better than before"
    else:
        text = f"NOTHING IMPROVED: {text}; {advice(steps)}"
    worse = [change(it) for it in others if _loss(it, before, now) >= NOTICEABLE]
    return f"{text}. Worse than before: {'; '.join(worse)}" if worse else text


Comparison.table = _table  # pyright: ignore
Comparison.verdict = _verdict  # pyright: ignore
