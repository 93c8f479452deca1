"""Fine-tuning without damage to the outputs that the data cannot judge.

Depth without sky would teach the mask that everything is valid, so the mask loss is turned off.
Normals and the metric scale drift with the layers below them if no loss holds them, so they are
trained towards the predictions of a frozen copy of the initial weights, the teacher.
"""

import copy
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from common.checkpoint import Checkpoints
from common.config import Config
from common.saved import Saved
from common.sets.opened import RunData
from common.state import TrainState
from common.validation import write_weights
from common.weights import fit_weights, matches, read_tensors

from .dataset import MoGeDataset, Source, training_data
from .model import MoGe
from .readers import unit_of

# Released versions had these here
from .dataset import open_replay  # noqa: F401

_LOSSES_OF = {
    "mask": ("mask_l2_loss", "mask_bce_loss"),
    "normal": ("normal_map_loss",),
    "metric_scale": ("metric_scale_loss",),
}
_PUBLISHED = {"affine_invariant_global_loss", "affine_invariant_local_loss", "normal_loss"}
_PUBLISHED = _PUBLISHED.union(["edge_loss"], *_LOSSES_OF.values())
_HEAD_OF = {"mask": "mask_head", "normal": "normal_head", "metric_scale": "scale_head"}
_TRUNK = ("backbone", "head", "encoder", "neck")  # of version 1, of version 2
_LACKING = {"mask": "marks no sky", "normal": "trains no normals", "metric_scale": "has no unit"}
_LOOKED_AT = 32  # instances of each data set
_DENSE = 0.02  # share of the pixels that must have known neighbours, for normals


def outputs_to_preserve(
    model: MoGe, sets: RunData, cfg: Config, saved: Saved | None, say: Callable[[str], None]
) -> list[str] | None:
    """`cfg.preserve` if it is given; else as the resumed run began, or the outputs of the initial
    weights that no data set of the mixture can supervise.
    """
    outputs = [name for name in _HEAD_OF if has_output(model, name)]
    if cfg.preserve is not None:
        given = [cfg.preserve] if isinstance(cfg.preserve, str) else cfg.preserve
        if not isinstance(given, list) or any(it not in outputs for it in given):
            remedy = f"give a list of this network's outputs {', '.join(outputs)}, or []"
            raise ValueError(f"preserve is {given}: {remedy}")
        return given
    if saved and saved.resumes:
        return saved.record.options.get("preserve")
    if not (saved or cfg.init) or type(sets.train) is not MoGeDataset:  # it may read other data
        return None
    loaded = [name for name in outputs if _is_loaded(model, name, cfg.init_allow)]
    preserved = _unjudged(loaded, sets, cfg)
    rows = [cfg.loss[it.source.label_type] for it in sets.trained]
    has_own_loss = any(term["function"] not in _PUBLISHED for row in rows for term in row.values())
    by_teacher = [name for name in preserved if name != "mask"]
    if has_own_loss and by_teacher:
        reason = "as a teacher might work against your own loss"
        remedy = f"preserve=[{','.join(preserved)}] turns it on"
        say(f"{' and '.join(by_teacher)}: not preserved, {reason}; {remedy}")
        preserved = [name for name in preserved if name == "mask"]
    for name in preserved:
        say(f"{name} is preserved, as the data {_LACKING[name]}; preserve=[] turns that off")
    return preserved or None


def has_output(model: MoGe, name: str) -> bool:
    """name: mask, normal or metric_scale."""
    if model.version == "v1":
        return name == "mask"
    return getattr(model, _HEAD_OF[name], None) is not None


def _is_loaded(model: MoGe, output: str, allow: list[str]) -> bool:
    """Whether the initial weights must have all layers that an output depends on."""
    parts = (*_TRUNK, _HEAD_OF[output])
    names = [name for name in model.state_dict() if name.partition(".")[0] in parts]
    return not any(matches(name, allow) for name in names)


def _unjudged(outputs: list[str], sets: RunData, cfg: Config) -> list[str]:
    sources = [it.source for it in sets.trained]
    judged = set()
    if cfg.data.replay and cfg.data.replay_from == "generated":  # with sky, and without a unit
        judged = {"mask", "normal"} & _trained_by(cfg.loss.get("synthetic", {}))
    for source in sources:
        row = cfg.loss[source.label_type]
        wanted = _trained_by(row).intersection(outputs)
        for shown in _shown_by(source) if wanted - judged else ():
            judged |= shown & wanted
            if wanted <= judged:
                break
    return [name for name in outputs if name not in judged]


def _trained_by(row: dict[str, Any]) -> set[str]:
    """The outputs that the losses of a label type train."""
    functions = {term["function"] for term in row.values() if term["weight"]}
    return {name for name, losses in _LOSSES_OF.items() if functions.intersection(losses)}


def _shown_by(source: Source) -> Iterator[set[str]]:
    """For instances from all over a data set: the outputs that each has ground truth for."""
    for name in source.names[:: len(source.names) // _LOOKED_AT + 1]:
        with suppress(OSError, ValueError):  # the training replaces and counts it
            instance = source.instances.read(name.decode())
            known = np.isfinite(instance["depth"])
            has_neighbours = known[1:, 1:] & known[1:, :-1] & known[:-1, 1:]
            shows = {
                "mask": np.isinf(instance["depth"]).any(),
                "normal": has_neighbours.mean() > _DENSE,
                "metric_scale": unit_of(instance, source.options["depth_unit"]),
            }
            yield {output for output, is_shown in shows.items() if is_shown}


def losses_in_use(cfg: Config) -> dict[str, dict[str, Any]]:
    """`cfg.loss`, with the weight 0 for the terms of the preserved outputs."""
    unused = [function for name in cfg.get("preserve") or () for function in _LOSSES_OF[name]]
    table = {label: dict(row or {}) for label, row in cfg.loss.items()}
    for row in table.values():
        for name, term in row.items():
            if term.get("function") in unused:
                row[name] = term | {"weight": 0.0}
    return table


def preserved_heads(cfg: Config) -> list[str]:
    """Patterns for `UnusedHeads`: these heads are meant to stay as they are."""
    return [f"{_HEAD_OF[name]}.*" for name in cfg.preserve or ()]


def open_teacher(
    cfg: Config, state: TrainState, checkpoints: Checkpoints, step: int, resumed: Path | None
) -> MoGe | None:
    """A frozen copy of the run's initial weights, if it preserves more than the mask. They are kept
    in start.pt. resumed: the folder of the checkpoint that the run continues from.
    """
    if not set(cfg.preserve or ()) - {"mask"}:
        return None
    teacher: Any = copy.deepcopy(state.model).eval().requires_grad_(False)
    path = (resumed or checkpoints.folder) / "start.pt"
    if step and not path.exists():
        state.log.text(f"WARNING: there is no {path}: the outputs of step {step} are preserved")
        return teacher
    if step:
        fit_weights(teacher, read_tensors(path)[0], origin=str(path))
    if not step or path.parent.resolve() != checkpoints.folder.resolve():
        write_weights(checkpoints, teacher, state.about | {"step": 0}, "start.pt")
    return teacher


# ------------------------------------------------------------------------------ released names


def choose_preserved(
    model: MoGe, dataset: MoGeDataset, cfg: Config, saved: Saved | None, say: Callable[[str], None]
) -> None:
    cfg.preserve = outputs_to_preserve(model, training_data(dataset, cfg), cfg, saved, say)
