"""Final evaluation of a run: scores the UNet with infer.py's sampling settings.

Validation may use a different guidance scale. common/scoring/refinement_ablation.py compares the
scores.
"""

from collections.abc import Callable
from typing import Any

from common.config import Config
from common.options.settings import Settings
from common.runtime.words import plural
from common.scoring.results import Result
from common.scoring.refinement_ablation import Refinement
from common.state import TrainState

from ..baselines import face_camera
from ..dataset import MultiViewDataset
from ..eval import validate
from ..inference.settings import DEFAULTS, from_config
from ..model import Frozen, sampler
from ..weights import read_trained


def final_evaluation(
    state: TrainState, frozen: Frozen, objects: MultiViewDataset, cfg: Config, root: str | None
) -> Refinement:
    """Returns the callbacks that score the UNet on `objects` at the end of a run.

    root: the weights folder of the initial UNet; None if the run starts from a checkpoint.
    """
    device = next(state.model.parameters()).device
    usual = DEFAULTS | from_config(state.config)

    def evaluate(generate: Callable[..., Any]) -> Result:
        return validate(generate, objects, cfg, device, say=state.log.text)

    def initial() -> Settings:
        if not root:
            return {}
        _, _, stored = read_trained(root)
        return DEFAULTS | stored

    def score(settings: Settings) -> list[Result]:
        settings = {**usual, **settings}
        unet = state.ema or state.model
        options = settings["steps"], settings["guidance"], settings["eta"], state.dtype
        return [evaluate(sampler(unet, frozen, *options))]

    def describe(settings: Settings) -> str:
        settings = {**usual, **settings}
        return f"{plural(settings['steps'], 'sampling step')}, guidance {settings['guidance']:g}"

    def crop(settings: Settings) -> str:
        share = settings.get("crop_size")
        return f"crop size {round(share * cfg.data.resolution)}" if share else ""

    return Refinement(
        initial,
        score,
        describe=describe,
        validated={"steps": cfg.val.steps, "guidance": cfg.val.guidance[0]},
        baseline=lambda: evaluate(face_camera),
        unscored=crop,
    )
