"""Scores a run's network with and without SGBM.

The comparison is in common/scoring/refinement_ablation.py.
"""

from functools import partial
from typing import Any

from common.config import Config
from common.options.settings import Settings
from common.scoring.history import Result
from common.scoring.refinement_ablation import Refinement
from common.state import TrainState

from ..dataset import StereoSet
from ..eval import predictor, validate
from ..weights import SETTINGS

_PAIRS = 8  # of each held-out set, at most, which bounds the time


def refinement_of(state: TrainState, sets: list[StereoSet], cfg: Config) -> Refinement:
    initial = lambda: getattr(state.model, "inference_settings", {})  # a caller's model has none
    return Refinement(initial, partial(_score, state, sets, cfg))


def _score(
    state: TrainState, sets: list[StereoSet], cfg: Config, settings: Settings
) -> list[Result]:
    model: Any = state.ema or state.model
    iters = settings.get("iters", SETTINGS["iters"])
    cfg = Config(cfg)
    cfg.val.pairs = min(cfg.val.pairs or _PAIRS, _PAIRS)
    cfg.data.max_disparity = float("inf")  # infer.py shrinks a pair to reach large disparities
    methods = [predictor(model, iters, state.dtype, scale=None, refined=it) for it in (False, True)]
    return [validate(method, sets, cfg, say=state.log.text) for method in methods]
