"""The options that all five trainers share, translated to the keys of configs/default.yaml."""

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from torch.optim import Optimizer

from common import config, optim
from common.command_line import add_group, check_loss_rows, follows_data, groups_naming, inside
from common.command_line import is_overridden, number_of, only_entry, path_of, put, put_default
from common.command_line import Idle, check_numbers, idle_entries, inherited, is_chosen, misspelt
from common.command_line import Fault, is_in_recipe, misspelt_switches
from common.config import Config, Given
from common.files import storage
from common.options import presets
from common.sets.opened import RunData
from common.training import free_sections
from common.zoo.ancestry import ancestor_of

_ALL, _TRAIN, _VAL = ".index.txt", ".train.txt", ".val.txt"  # index files written by `convert`
_MEASURED = {"name": "own", "label_type": "sfm", "finite_depth_mask": "only_known"}
_ENCODER_WORDS = ("backbone", "encoder", "*blocks", "lora")  # identify the encoder's param group
_LAYER = "encoder.backbone.blocks.0.attn.qkv"  # an example of a layer that LoRA adapts
_HINTS = {
    "length": "moge does not count epochs; --steps sets the length of the schedule",
    "schedule": "the warm-up and the decay are in the section lr_scheduler; with own.yaml, in the"
    " expression lr_scheduler.params.lr_lambda",
    "ema": "--ema and --ema_decay set the moving average of the weights",
    "optimizer": "the section optimizer takes a class of torch.optim as optimizer.type, and its"
    " arguments, such as optimizer.betas",
    "exclude": "data.datasets.0.exclude sets a file that lists instances to skip",
    "scored": "val.images limits the number of validation images",
    "size": "data.image_sizes lists the sizes as [width, height]",
    "augmentation": "data.image_augmentation lists the colour augmentations",
    "pretrained": "backbone_weights sets the encoder's pretrained weights",
    "preserve": "preserve lists the outputs to distil from the initial model",
}


def _translate(cfg: Config) -> None:
    check_loss_rows(cfg)
    free_sections.check_sections(cfg)
    data = cfg.last_given("data.root")
    if data and not is_overridden(cfg, data, "data.datasets"):
        _set_data(cfg, data)
    val = cfg.last_given("val.root")
    if val and not is_overridden(cfg, val, "val.datasets"):
        _set_val(cfg, val)
    check_numbers(cfg, "data.samples", *(["val.images"] if cfg.val.datasets else []))
    rate = cfg.last_given("encoder_lr")
    if rate and rate.value is not None and not is_overridden(cfg, rate, "optimizer.params"):
        _set_rate(cfg, rate)
    decay = cfg.last_given("weight_decay")
    if decay:
        _set_decay(cfg, decay)
    cfg.freeze_encoder = config.fit(cfg.freeze_encoder, False, "freeze_encoder")


def _set_data(cfg: Config, data: Given) -> None:
    key = only_entry(cfg, data, _MEASURED)
    if is_overridden(cfg, data, f"{key}.path"):
        return
    entry: Any = config.find(cfg, key)
    former = entry.get("path")
    root = path_of(data)
    put(cfg, data, f"{key}.path", root)

    index = entry.get("index", _ALL)
    held_out = _listed(root, _VAL)
    if index == _TRAIN and inside(root, _ALL) and not inside(root, _TRAIN):
        put_default(cfg, data, f"{key}.index", _ALL)
    elif index == _ALL and inside(root, _TRAIN) and held_out & _listed(root, _ALL):
        put_default(cfg, data, f"{key}.index", _TRAIN)

    if not follows_data(cfg, data, former):
        return
    if held_out and not cfg.val.datasets:
        put(cfg, data, "val.datasets", [{"name": "own", "path": None, "split": _VAL}])
    for scored in cfg.val.datasets or []:
        if scored.get("path") or key != "data.datasets.0":  # null means the first training set
            scored.path = root
        if scored.get("split") == _VAL and inside(root, _ALL) and not held_out:
            put(cfg, data, "val.datasets", [])


def _set_val(cfg: Config, val: Given) -> None:
    if val.value is None:
        put(cfg, val, "val.datasets", [])
        return
    key = only_entry(cfg, val, {"name": "own"})
    if is_overridden(cfg, val, f"{key}.path"):
        return
    root = path_of(val)
    put(cfg, val, f"{key}.path", root)
    if inside(root, _ALL) and config.find(cfg, f"{key}.split") in (config.MISSING, _VAL):
        put_default(cfg, val, f"{key}.split", _VAL if _listed(root, _VAL) else _ALL)


def _listed(root: str, index: str) -> set[str]:
    """Returns the instance names in an index file, or an empty set if the file is missing."""
    path = inside(root, index)
    lines = storage.read_text(Path(path)).splitlines() if path else []
    return {line.strip() for line in lines} - {""}


def _set_rate(cfg: Config, rate: Given) -> None:
    groups = cfg.optimizer.params
    first = groups[0].get("params") or {}
    has_factors = optim.chosen(f"{_LAYER}.lora_A.weight", first) and optim.chosen("neck", first)
    if has_factors and not optim.chosen(f"{_LAYER}.weight", first):  # as in own.yaml's `base`
        first["exclude"] = [*first.get("exclude", []), "*backbone.*"]

    number = _group_of_resumed_run(cfg, number_of(rate))
    if number is None:
        number = _encoder_group(cfg)
    if number == len(groups):
        add_group(cfg, ["*backbone.*"])
    put(cfg, rate, f"optimizer.params.{number}.lr", number_of(rate))


def _encoder_group(cfg: Config) -> int:
    """Returns the index of the encoder's group in `optimizer.params`.

    If the encoder has no group yet, returns the index that a new group would get.
    """
    groups = cfg.optimizer.params
    patterns = [(group.get("params") or {}).get("include", ["*"]) for group in groups]
    if len(groups) > 1 and any(map(_names_encoder, patterns[1])):
        return 1  # even if the group also contains other parameters
    if named := groups_naming(cfg, _ENCODER_WORDS):
        return named[0]
    if len(groups) > 1 and patterns[1] == ["*"]:
        return 1  # the catch-all for parameters that are not in the first group
    return len(groups)


def _names_encoder(pattern: str) -> bool:
    words = (*_ENCODER_WORDS, "attn", "mlp", "_embed")
    return any(word in pattern for word in words) and "output_projections" not in pattern


def _group_of_resumed_run(cfg: Config, rate: float) -> int | None:
    """Returns the index of the parameter group that `encoder_lr` set to `rate` in the resumed run.

    Versions 0.10 and 0.11 chose that group by different rules. Returns None for a new run, for a
    run of a later version, or if the stored config does not identify the group.
    """
    run = presets.resumed_run(cfg, config.read)
    stored = config.find(run.options, "optimizer.params") if run else None
    if run is None or run.first_format > 6 or not isinstance(stored, list):
        return None
    groups = cfg.optimizer.params
    if len(stored) == len(groups) + 1 and stored[-1].get("params") == {"include": ["*backbone.*"]}:
        return len(groups)
    if len(stored) != len(groups):
        return None
    # Skip group 0 if --lr has set its learning rate
    numbers = range(1 if cfg.last_given("optimizer.params.0.lr") else 0, len(groups))
    changed = [i for i in numbers if groups[i].get("lr") != stored[i].get("lr") == rate]
    return changed[0] if len(changed) == 1 else None


def _set_decay(cfg: Config, decay: Given) -> None:
    for number, group in enumerate(cfg.optimizer.params):
        section = f"optimizer.params.{number}" if "weight_decay" in group else "optimizer"
        put(cfg, decay, f"{section}.weight_decay", number_of(decay))


def check_encoder(model: Any, cfg: Config) -> None:
    """Raises ValueError if the encoder is trainable although an option requires it to be frozen."""
    if not any(weight.requires_grad for weight in model.backbone.parameters()):
        return
    if cfg.freeze_encoder:
        raise ValueError("freeze_encoder leaves lora nothing to adapt: set only one of them")
    if cfg.checkpointing == "features" and model.version != "v1":
        remedy = "set checkpointing=false, or freeze_encoder=true without lora"
        raise ValueError(f"checkpointing=features needs a frozen encoder: {remedy}")


def warn_of_idle_rate(cfg: Config, optimizer: Optimizer, warn: Callable[[str], None]) -> None:
    """Warns if the user sets `lr`, but its parameter group is frozen, as with LoRA."""
    rate = cfg.last_given("optimizer.params.0.lr")
    if (
        rate
        and is_chosen(cfg, rate)
        and all(group.get("entry") for group in optimizer.param_groups)
    ):
        remedy = "--encoder_lr sets the learning rate of the encoder and its LoRA adapter"
        warn(f"WARNING: --lr has no effect because its parameter group is frozen: {remedy}")


def warn_of_single_rate(cfg: Config, model: Any, warn: Callable[[str], None]) -> None:
    """Warns if the encoder trains at the decoder's learning rate.

    This happens with `--init base` and an older own.yaml that defines only one parameter group.
    """
    trains = not cfg.lora and any(weight.requires_grad for weight in model.backbone.parameters())
    if trains and cfg.init_section == "base" and len(cfg.optimizer.params) == 1:
        fault = f"the encoder trains at the decoder's learning rate, {cfg.optimizer.params[0].lr:g}"
        warn(f"WARNING: {fault}: set --encoder_lr 1e-6, or --freeze_encoder")


def warn_of_low_resolution(
    cfg: Config, model: Any, last_step: int, warn: Callable[[str], None]
) -> None:
    """Warns if the schedule ends before training reaches the validation resolution."""
    fewest, most = model.num_tokens_range
    steps = cfg.low_resolution_training_steps
    lengths = [it.value for it in cfg.given if it.key == "steps" and not it.typed]
    is_intended = steps in lengths  # a recipe that sets both to the same number, as for `base`
    if fewest < most and steps and cfg.steps <= steps + 1 and not is_intended:
        fault = f"all steps use {fewest} tokens, but validation and infer.py use {most}"
        warn(f"WARNING: {fault}: set low_resolution_training_steps ({steps}) below {cfg.steps}")


def idle_options(cfg: Config, model: Any, sets: RunData) -> Iterator[Idle]:
    """Yields (option patterns, reason) for options that have no effect. See `warn_of_idle`."""
    yield from idle_entries(cfg)
    if cfg.data.image_sizes:
        yield "data.area_range data.*aspect_ratio_range", "data.image_sizes is not null"
    fewest, most = model.num_tokens_range
    if fewest == most:
        yield "low_resolution_training_steps", f"the model always uses {most} tokens"
    used = {it.source.label_type for it in sets.trained}
    if cfg.data.replay and cfg.data.replay_from == "generated":
        used.add("synthetic")
    yield from free_sections.idle_losses(cfg, used)
    if getattr(model, "scale_head", None) is None:
        terms = config.flatten({"loss": {label: cfg.loss.get(label) for label in sorted(used)}})
        keys = [key.removesuffix(".function") for key in terms if terms[key] == "metric_scale_loss"]
        yield " ".join(keys), "the model has no scale head: see model.scale_head in v2.json"
    yield from free_sections.overridden_by_sets(cfg)
    yield from free_sections.idle_in_schedule(cfg.lr_scheduler)
    yield from free_sections.idle_in_groups(cfg, model)
    sizes = cfg.model.get("encoder_options") or {}
    if {"embed_dim", "depth", "num_heads"} <= sizes.keys() and cfg.last_given("model.encoder"):
        fault = "no effect on the encoder's size: set model.encoder_options.embed_dim and so on"
        yield Fault("model.encoder", fault)
    label = cfg.last_given("data.replay_label_type")
    if label and not cfg.data.replay and not is_in_recipe(cfg, label):
        yield label.key, "data.replay is 0"
    holes = "null (pixels without depth count as valid)"
    yield from misspelt(cfg, "data.datasets.*.finite_depth_mask", ("only_known", None), holes)
    yield from misspelt(cfg, "model.*.ffn_layer", ("mlp", "swiglufused"), "swiglufused")
    yield from misspelt_switches(cfg, "freeze_encoder")


def _required(cfg: Config) -> list[str]:
    keys = ["image_augmentation", "fov_range_absolute", "fov_range_relative"]
    if not cfg.data.image_sizes:
        keys += ["area_range", "aspect_ratio_range"]
    return inherited(cfg, keys)


_ancestor = partial(ancestor_of, folder=Path(__file__).parent)
_KEYS = ("data.root", "val.root", "encoder_lr", "weight_decay")
SHARED = config.Shared(_KEYS, _translate, _HINTS, _ancestor, _required)
