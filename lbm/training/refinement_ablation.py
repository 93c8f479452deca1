"""Final evaluation of a run: scores the tracker with and without Lucas-Kanade refinement.

common/scoring/refinement_ablation.py compares the scores.
"""

from functools import partial

from common import dist
from common.config import Config
from common.options.settings import Settings
from common.scoring.history import FEW, Result
from common.scoring.refinement_ablation import Refinement

from ..baselines import lucas_kanade
from ..eval import Tracker, count_videos, score, tracker
from ..model import LBM, MEMORY
from ..weights import stored_settings

_VIDEOS = FEW  # maximum number of videos to score, to limit the run time


def refinement_of(model: LBM, root: str, cfg: Config) -> Refinement:
    def initial() -> Settings:
        stored = stored_settings(cfg.init) if cfg.init else model.inference_settings
        return {"memory_size": MEMORY} | stored

    return Refinement(
        initial,
        partial(_score, model, root, cfg),
        describe=lambda settings: f"memory size {settings.get('memory_size') or MEMORY}",
        baseline=partial(_validate, lucas_kanade, 3, root, cfg),
        limit=f"the first {_VIDEOS}, to save time",
    )


def _score(model: LBM, root: str, cfg: Config, settings: Settings) -> list[Result]:
    network = model.for_inference(settings.get("memory_size") or MEMORY)
    trackers = [tracker(network, model.device, refined=it) for it in (False, True)]
    return [_validate(track, model.in_channels, root, cfg) for track in trackers]


def _validate(track: Tracker, channels: int, root: str, cfg: Config) -> Result:
    limit = min(cfg.val.videos or _VIDEOS, _VIDEOS, count_videos(root, cfg.val.dataset))
    return score(track, root, cfg.val.dataset, limit=limit, bar=dist.is_main(), channels=channels)
