"""The options that all five trainers share, translated to the keys of configs/default.yaml."""

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import torch

from common import command_line, config, optim, schedule
from common import options as parsing
from common.command_line import Idle, add_group, check_choice, check_loss_rows, check_numbers
from common.command_line import follows_data, groups_naming, idle_encoder_rate, inherited, inside
from common.command_line import is_overridden, number_of, only_entry, path_of, put, put_default
from common.command_line import take_auto_switches
from common.options import Given, Options, Schema, refuse_adapted, yield_to
from common.run_data import RunData
from common.weights import NoRandomInit, ancestor_of

from .readers import held_out_names, read_list
from .training import official_configs
from .training.loss_table import CONFIGS, idle_terms_of_version_1, losses_for
from .training.preserve import idle_terms
from .weights import adopt_arguments, adopt_encoder, build_network, refuse_unknown_arguments
from .weights import with_given_arguments

_ALL, _TRAIN, _VAL = ".index.txt", ".train.txt", ".val.txt"  # index files written by `convert`
_MEASURED = {"name": "own", "label_type": "sfm", "finite_depth_mask": "only_known"}
_ENCODER_WORDS = ("backbone", "encoder", "*blocks", "lora")  # identify the encoder's param group
_LAYER = "encoder.backbone.blocks.0.attn.qkv"  # an example of a layer that LoRA adapts


def parse(words: list[str], doc: str | None = None) -> Options:
    return parsing.parse(words, doc or "", SCHEMA)


def complete(cfg: Options, say: Callable[[str], None] = print) -> None:
    """Fills in the options that the initial weights and the heads decide, in a new run."""
    if cfg.init:
        adopt_arguments(cfg)
    else:
        adopt_encoder(cfg, say)
    check_choice(cfg, "data.datasets.*.finite_depth_mask", (None, "only_known"))
    check_choice(cfg, "model.*.ffn_layer", ("mlp", "swiglu", "swiglufused"))
    refuse_unknown_arguments(cfg)
    command_line.refuse_replaced_rates(cfg)
    with torch.device("meta"), NoRandomInit():
        cfg.loss = losses_for(build_network(cfg), cfg)


def _translate(cfg: Options) -> None:
    take_auto_switches(cfg, "compile")
    cfg.model = with_given_arguments(cfg.defaults.model, cfg)
    check_loss_rows(cfg)
    command_line.check_sections(cfg)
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
    if isinstance(cfg.preserve, str):
        cfg.preserve = [cfg.preserve]
    sizes = "data.image_sizes", "data.aspect_ratio_range", "data.datasets.*.aspect_ratio_range"
    yield_to(cfg, "data.match_aspect", *sizes)
    refuse_adapted(cfg, "data.match_aspect", sizes, meant=([[112, 84]], [[224, 168]]))
    yield_to(cfg, "data.whole_frame", "data.center_augmentation")
    official_configs.translate(cfg)
    schedule.check_schedule(cfg.lr_scheduler, len(cfg.optimizer.params), cfg.steps or 1)


def _set_data(cfg: Options, data: Given) -> None:
    key = only_entry(cfg, data, _MEASURED)
    if is_overridden(cfg, data, f"{key}.path"):
        return
    entry: Any = config.find(cfg, key)
    former = entry.get("path")
    root = path_of(data)
    put(cfg, data, f"{key}.path", root)

    index = entry.get("index") or _ALL
    held_out = _held_out(root)
    if index == _TRAIN and inside(root, _ALL) and not inside(root, _TRAIN):
        put_default(cfg, data, f"{key}.index", None if held_out else _ALL)
    elif index == _ALL and inside(root, _TRAIN) and held_out.intersection(read_list(root, _ALL)):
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


def _set_val(cfg: Options, val: Given) -> None:
    if val.value is None:
        put(cfg, val, "val.datasets", [])
        return
    key = only_entry(cfg, val, {"name": "own"})
    if is_overridden(cfg, val, f"{key}.path"):
        return
    root = path_of(val)
    put(cfg, val, f"{key}.path", root)
    if inside(root, _ALL) and config.find(cfg, f"{key}.split") in (config.MISSING, _VAL):
        put_default(cfg, val, f"{key}.split", _VAL if _held_out(root) else _ALL)


def _held_out(root: str) -> set[str]:
    return set(held_out_names(root)) if inside(root, _VAL) or inside(root, _ALL) else set()


def _set_rate(cfg: Options, rate: Given) -> None:
    groups = cfg.optimizer.params
    first = groups[0].get("params") or {}
    has_factors = optim.chosen(f"{_LAYER}.lora_A.weight", first) and optim.chosen("neck", first)
    if has_factors and not optim.chosen(f"{_LAYER}.weight", first):  # as in own.yaml
        first["exclude"] = [*first.get("exclude", []), "*backbone.*"]

    number = _encoder_group(cfg)
    if number == len(groups):
        add_group(cfg, ["*backbone.*"])
    put(cfg, rate, f"optimizer.params.{number}.lr", number_of(rate))


def _encoder_group(cfg: Options) -> int:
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


def _set_decay(cfg: Options, decay: Given) -> None:
    for number, group in enumerate(cfg.optimizer.params):
        section = f"optimizer.params.{number}" if "weight_decay" in group else "optimizer"
        put(cfg, decay, f"{section}.weight_decay", number_of(decay))


def check_encoder(model: Any, cfg: Options) -> None:
    """Raises ValueError if the encoder is trainable although an option requires it to be frozen."""
    if not any(weight.requires_grad for weight in model.backbone.parameters()):
        return
    if cfg.freeze_encoder:
        raise ValueError("freeze_encoder leaves lora nothing to adapt: set only one of them")
    if cfg.checkpointing == "features" and model.version != "v1":
        remedy = "pass --checkpointing false, or --freeze_encoder without --lora"
        raise ValueError(f"--checkpointing features needs a frozen encoder: {remedy}")


def idle_options(cfg: Options, model: Any, sets: RunData) -> Iterator[Idle]:
    """Yields (option patterns, reason) for options that have no effect. See `refuse_idle`."""
    yield from idle_encoder_rate(cfg, model.backbone)
    yield from _idle_rates(cfg)
    if cfg.data.image_sizes:
        yield "data.area_range data.*aspect_ratio_range", "data.image_sizes is not null"
    fewest, most = model.num_tokens_range
    if fewest == most:
        reason = f"the model always uses {most} tokens"
        yield "low_resolution_training_steps", reason, "model.num_tokens_range init"
    used = {it.source.label_type for it in sets.trained}
    if cfg.data.replay and cfg.data.replay_from == "generated":
        used.add("synthetic")
    yield from command_line.idle_losses(cfg, used)
    yield from idle_terms(cfg)
    yield from idle_terms_of_version_1(cfg, model)
    if getattr(model, "scale_head", None) is None:
        terms = config.flatten({"loss": {label: cfg.loss.get(label) for label in sorted(used)}})
        keys = [key.removesuffix(".function") for key in terms if terms[key] == "metric_scale_loss"]
        reason = "the model has no scale head: see model.scale_head in v2.json"
        yield " ".join(keys), reason, "model.scale_head init"
    yield from command_line.overridden_by_sets(cfg)
    yield from command_line.idle_in_schedule(cfg.lr_scheduler)
    yield from command_line.idle_in_groups(cfg, model)
    sizes = cfg.model.get("encoder_options") or {}
    is_sized = {"embed_dim", "depth", "num_heads"} <= sizes.keys()
    if is_sized and cfg.last_given("model.encoder") and not cfg.model.encoder.endswith("_reg"):
        yield "model.encoder", "model.encoder_options has the size: set its embed_dim and so on"
    for number, entry in enumerate(cfg.data.datasets):
        key = f"data.datasets.{number}"
        if entry.get("weight") == 0 and not cfg.is_typed(f"{key}.weight"):
            yield f"{key}.path", f"{key}.weight is 0"
    if not cfg.data.replay:
        yield "data.replay_label_type", "data.replay is 0"


def _idle_rates(cfg: Options) -> Iterator[Idle]:
    """The rates of groups that the schedule holds at 0, as it does the encoder's at first."""
    steps = [cfg.steps - 1, *range(0, cfg.steps, cfg.steps // 1000 + 1)]
    factor = partial(schedule.lr_factor, cfg.lr_scheduler, steps=cfg.steps, sequential_restart=True)
    for number in range(len(cfg.optimizer.params)):
        if not any(factor(step, group=number) for step in steps):
            keys = f"optimizer.params.{number}.lr"
            if number == _encoder_group(cfg):
                keys += " encoder_lr"
            reason = f"lr_scheduler holds this rate at 0 in all {cfg.steps} steps"
            yield keys, reason, "lr_scheduler steps"


def _required(cfg: Options) -> list[str]:
    keys = ["image_augmentation", "fov_range_absolute", "fov_range_relative"]
    if not cfg.data.image_sizes:
        keys += ["area_range", "aspect_ratio_range"]
    return inherited(cfg, keys)


SCHEMA = Schema(
    CONFIGS / "default.yaml",
    _translate,
    shorthands=("data.root", "val.root", "encoder_lr", "weight_decay", "checkpoint_every"),
    free=("data.datasets", "val.datasets", "model", "loss", "optimizer", "lr_scheduler"),
    counts=("steps",),
    required=_required,
    names=("*datasets.*.path", "*datasets.*.name", "*datasets.*.split", "*datasets.*.depth"),
    optional=("backbone_weights",),
    lists=("*datasets.*.exclude", "*datasets.*.index"),
    harmless=("num_vis_images",),
    adjustable=("model.num_tokens_range",),
    recipes="base_encoder.yaml base_lora.yaml public.yaml v1.json v2.json",
    ancestor_of=partial(ancestor_of, folder=Path(__file__).parent),
)
