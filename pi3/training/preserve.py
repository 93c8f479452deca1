"""Fine-tuning without damage to the outputs that the data cannot supervise.

Without sky masks, the confidence is trained only on pixels with depth and can rise on the sky, so
its head is frozen. Without metric data, Pi3X's metric scale drifts as the shared layers change, so
it is distilled from the teacher, a frozen copy of the initial weights.
"""

import copy
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from common.checkpoint import Checkpoints
from common.config import Config
from common.resume.saved import Saved
from common.run import Run
from common.sets.opened import RunData
from common.state import TrainState
from common.validation import write_weights
from common.weights import fit_weights, read_tensors

from ..loss import mean_distance
from ..model import Pi3, Pi3X
from ..nets.geometry import confident
from ..weights import read_network
from . import old_runs

# Name prefixes of the heads that each output depends on
_HEADS = {"confidence": ("conf_",), "metric_scale": ("metric_", "point_")}
_REASONS = {
    "confidence": "there are no sky masks (sky.ckpt)",
    "metric_scale": "no data set has metric depth",
}
_Tensors = dict[str, Tensor]
_Loss = Callable[..., _Tensors]  # (out, batch, term weights, *extra options)


def protect_outputs(state: TrainState, cfg: Config, run: Run) -> Sequence[str]:
    """Saves the teacher (a frozen copy of the initial weights) if the run is new.

    Call this after the run has started.
    Returns name patterns of the heads that are allowed to get no gradient, for `UnusedHeads`.
    """
    if "metric_scale" not in (cfg.preserve or ()) and state.teacher is not None:
        run.log.text("WARNING: state.teacher is reserved: keep your teacher in a local variable")
    if run.is_new:
        write_teacher(state, run.checkpoints)
    state.protected = [] if old_runs.began_before_0_16(run) else ["metric_scale"]
    return preserved_heads(cfg)


def protected(
    total_loss: _Loss, teacher: Pi3 | None, state: TrainState, cfg: Config, batch: dict[str, Any]
) -> _Loss:
    """Wraps `total_loss` for one batch, so that the outputs in `cfg.preserve` do not drift.

    If the confidence is listed, its loss gets weight 0. If there is a `teacher`, this runs it on
    `batch` and adds a loss that distils its metric scale.
    """
    if not (teacher or cfg.get("preserve")):
        return total_loss
    teacher_out = None
    if teacher:
        device = batch["images"].device
        with torch.autocast(device.type, state.dtype, enabled=state.dtype is not None):
            teacher_out = teacher(batch["images"], batch.get("conditions"))

    def loss_of(out: _Tensors, batch: dict[str, Any], weights: Any, *options: Any) -> _Tensors:
        losses = total_loss(out, batch, _without_preserved(weights, cfg), *options)
        if not teacher_out:
            return losses
        mask = batch["mask"]
        if "metric_scale" in state.protected:  # in a scene without depth, leave out the sky
            has_depth = mask.flatten(1).any(1)[:, None, None, None]
            mask = torch.where(has_depth, mask, confident(teacher_out["conf"]))
        term = weights["metric"] * scale_loss(out, teacher_out, mask)
        return losses | {"preserved_scale": term, "loss": losses["loss"] + term}

    return loss_of


def outputs_to_preserve(
    model: Pi3, sets: RunData, cfg: Config, saved: Saved | None, say: Callable[[str], None]
) -> list[str] | None:
    """Returns the outputs that fine-tuning should keep as the initial weights predict them.

    This is `cfg.preserve` if it is set. If it is null, a resumed run keeps its stored value, and a
    new run selects each pretrained output that the data has no labels for.
    """
    outputs = []
    if cfg.model.train_conf and not cfg.conf_freeze:  # else nothing but the confidence is trained
        outputs = ["confidence", "metric_scale"] if isinstance(model, Pi3X) else ["confidence"]
    if cfg.preserve is not None:
        given = [cfg.preserve] if isinstance(cfg.preserve, str) else cfg.preserve
        if not isinstance(given, list) or any(it not in outputs for it in given):
            remedy = f"expected a list of outputs that this run can preserve ({outputs}), or []"
            raise ValueError(f"preserve is {given}: {remedy}")
        return given
    if saved and saved.resumes:
        began_with = saved.record.options.get("preserve") or ()
        return [name for name in began_with if name in outputs] or None
    if not (outputs and (saved or cfg.init)):
        return None
    weights = saved.weights if saved else read_network(cfg.init)[0]
    loaded = [name for name in outputs if _is_loaded(model, weights, _HEADS[name])]
    preserved = [name for name in loaded if not _is_judged(name, sets, cfg)]
    for name in preserved:
        say(f"distilling {name} from `init`: {_REASONS[name]} (disable: preserve=[])")
    return preserved or None


def freeze_preserved(model: Pi3, cfg: Config) -> None:
    """Freezes the confidence head if `cfg.preserve` lists "confidence"."""
    if "confidence" in (cfg.preserve or ()):
        for name, parameter in model.named_parameters():
            if name.startswith("conf_"):
                parameter.requires_grad_(False)


def _is_loaded(model: Pi3, weights: dict[str, Tensor], prefixes: tuple[str, ...]) -> bool:
    """Whether `weights` contain the heads with these `prefixes`. Other heads start from scratch."""
    own = {name: value for name, value in model.state_dict().items() if name.startswith(prefixes)}
    return all(name in weights and weights[name].shape == own[name].shape for name in own)


def _is_judged(output: str, sets: RunData, cfg: Config) -> bool:
    if output == "confidence":
        return bool(cfg.sky.ckpt) or "sky" in sets.extra_keys()
    if cfg.data.replay and cfg.data.replay_from == "generated":
        return True
    return any(it.source.has_metres() for it in sets.trained)


def _without_preserved(weights: dict[str, float], cfg: Config) -> dict[str, float]:
    """Returns the loss weights, with the confidence weight set to 0 if `cfg.preserve` lists it."""
    if "confidence" in (cfg.get("preserve") or ()):
        return weights | {"confidence": 0.0}
    return weights


def preserved_heads(cfg: Config) -> Sequence[str]:
    """Returns patterns for `UnusedHeads`: the heads that are allowed to get no gradient.

    LoRA also adds adapters to a frozen confidence head, and their update is meant to stay 0.
    """
    return ["conf_*"] if "confidence" in (cfg.preserve or ()) else []


def make_teacher(
    model: Pi3, cfg: Config, saved: Saved | None, say: Callable[[str], None]
) -> Pi3 | None:
    """Returns a frozen copy of the initial weights if `cfg.preserve` has metric_scale, else None.

    The copy shares the model's frozen parameters. Call this before the model is sharded and
    restored from a checkpoint.
    """
    if "metric_scale" not in (cfg.preserve or ()):
        return None
    frozen = {id(value): value for value in model.parameters() if not value.requires_grad}
    teacher = copy.deepcopy(model, frozen).eval().requires_grad_(False)
    if saved is None:
        return teacher
    path = saved.folder / "start.pt" if saved.folder and saved.resumes and saved.step else None
    if path and path.exists():
        fit_weights(teacher, read_tensors(path)[0], origin=str(path))
        return teacher
    if path:
        say(f"WARNING: {path} not found: distilling the metric scale from step {saved.step}")
    teacher.load_state_dict(saved.weights, strict=False)
    return teacher


def write_teacher(state: TrainState, checkpoints: Checkpoints) -> None:
    """Saves the teacher of a new run, if any, as start.pt, which is loaded on resume."""
    if state.teacher is not None:
        write_weights(checkpoints, state.teacher, state.about | {"step": 0}, "start.pt")


def scale_loss(out: dict[str, Tensor], first: dict[str, Tensor], mask: Tensor) -> Tensor:
    """Returns the squared difference in log metric scene size between `out` and the teacher.

    Only out["metric"] receives a gradient. first: the teacher's output.
    mask (B, N, H, W): the pixels to measure. A scene with an empty mask uses all pixels.
    """
    mask = mask | ~mask.flatten(1).any(1)[:, None, None, None]
    with torch.no_grad():
        own_unit = mean_distance(out["local_points"], mask) / out["metric"]
        wanted = mean_distance(first["local_points"], mask) / own_unit
    return (out["metric"].log() - wanted.log()).square().mean()


# ------------------------------------------------------------------------------ released names

from ..dataset import sources_of  # noqa: F401
from ..dataset import Mixture, training_data
from ..formats.user_class import UserClass  # noqa: F401
from ..readers import Reader, open_reader  # noqa: F401


def choose_preserved(
    model: Pi3, dataset: Mixture, cfg: Config, saved: Saved | None, say: Callable[[str], None]
) -> None:
    cfg.preserve = outputs_to_preserve(model, training_data(dataset, cfg), cfg, saved, say)
    freeze_preserved(model, cfg)


def keep_teacher(teacher: Pi3 | None, state: TrainState, checkpoints: Checkpoints) -> None:
    state.teacher = teacher
    if checkpoints.is_new_run:
        write_teacher(state, checkpoints)


def loss_weights(cfg: Config) -> dict[str, float]:
    return _without_preserved(cfg.loss, cfg)
