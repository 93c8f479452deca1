"""Final evaluation of a run: scores the network with and without refinement by OpenCV's SGBM.

common/scoring/refinement_ablation.py compares the scores.
"""

from functools import partial
from typing import Any

from common.config import Config
from common.options.settings import Settings
from common.runtime.words import plural
from common.scoring.results import FEW, Result
from common.scoring.refinement_ablation import Refinement
from common.state import TrainState

from ..baselines import sgbm
from ..dataset import StereoSet
from ..eval import predictor, validate
from ..weights import SETTINGS

_PAIRS = FEW  # maximum number of pairs per held-out set, to limit the run time


def refinement_of(state: TrainState, sets: list[StereoSet], cfg: Config) -> Refinement:
    initial = lambda: SETTINGS | getattr(state.model, "inference_settings", {})
    describe = lambda settings: plural(settings.get("iters", SETTINGS["iters"]), "iteration")
    return Refinement(
        initial,
        partial(_score, state, sets, cfg),
        describe=describe,
        validated={"iters": cfg.val.iters},
        baseline=partial(_validate, sgbm, state, sets, cfg),
        limit=f"the first {_PAIRS} of each set, to save time",
    )


def _score(
    state: TrainState, sets: list[StereoSet], cfg: Config, settings: Settings
) -> list[Result]:
    model: Any = state.ema or state.model
    iters = settings.get("iters", SETTINGS["iters"])
    ways = (False, True) if settings.get("refine") else (False,)
    methods = [predictor(model, iters, state.dtype, scale=None, refined=it) for it in ways]
    return [_validate(method, state, sets, cfg) for method in methods]


def _validate(method: Any, state: TrainState, sets: list[StereoSet], cfg: Config) -> Result:
    cfg = Config(cfg)
    cfg.val.pairs = min(cfg.val.pairs or _PAIRS, _PAIRS)
    cfg.data.max_disparity = float("inf")  # infer.py shrinks a pair to reach large disparities
    return validate(method, sets, cfg, say=state.log.text)
