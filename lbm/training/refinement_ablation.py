"""Scores a run's tracker with and without Lucas-Kanade.

The comparison is in common/scoring/refinement_ablation.py.
"""

from functools import partial

from common import dist
from common.config import Config
from common.options.settings import Settings
from common.scoring.history import Result
from common.scoring.refinement_ablation import Refinement

from ..eval import score, tracker
from ..model import LBM, MEMORY
from ..weights import stored_settings

_VIDEOS = 4  # at most, which bounds the time


def refinement_of(model: LBM, root: str, cfg: Config) -> Refinement:
    initial = lambda: stored_settings(cfg.init) if cfg.init else model.inference_settings
    return Refinement(initial, partial(_score, model, root, cfg))


def _score(model: LBM, root: str, cfg: Config, settings: Settings) -> list[Result]:
    network = model.for_inference(settings.get("memory_size") or MEMORY)
    limit = min(cfg.val.videos or _VIDEOS, _VIDEOS)
    options = {"limit": limit, "bar": dist.is_main(), "channels": model.in_channels}
    results = []
    for refined in (False, True):
        track = tracker(network, model.device, refined=refined)
        results.append(score(track, root, cfg.val.dataset, **options))
    return results
