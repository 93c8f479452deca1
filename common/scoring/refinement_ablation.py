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
    names = [it.name for it in measures]
    means = [{name: float(it.means[name]) for name in names if name in it.means} for it in results]
    return dict(zip(WAYS, means, strict=False))


def _loss(measure: Measure, before: _Means, now: _Means) -> float:
    return measure.loss(before.get(measure.name, math.nan), now.get(measure.name, math.nan))


# ------------------------------------------------------------------------------ released names

from .history import NOTICEABLE, advice, label  # noqa: F401
