"""The options that all five trainers share, translated to the keys of configs/default.yaml."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from common import config
from common.command_line import check_steps, inside, is_overridden, path_of, put, put_default
from common.command_line import Fault, Idle, check_numbers, misspelt, misspelt_switches
from common.command_line import is_in_recipe, refuse_mixture
from common.config import Config, Given
from common.options.usual import Usual
from common.zoo.ancestry import ancestor_of

_RANDOM = "data.random_resolution"
_SAMPLES = 20  # number of validation samples if the config sets none; the same as in own.yaml
_HINTS = {
    "length": "--steps sets the length of the schedule, or --epochs with --iters_per_epoch",
    "schedule": "pi3 has a fixed schedule, cosine without warm-up; see rate_at in train.py",
    "ema": "pi3 keeps no moving average of the weights",
    "optimizer": "pi3 always uses AdamW, with --lr, --encoder_lr, --weight_decay and --betas",
    "exclude": "each data set has its own list of sequences to skip, such as data.folder.exclude",
    "scored": "each data set has its own validation size, such as val.samples.folder",
    "size": "data.resolution sets the width and height",
    "augmentation": "data.augment turns augmentation on or off",
    "pretrained": "encoder_weights sets the encoder's pretrained weights, with load_vggt=false",
    "preserve": "preserve lists the outputs to distil from the initial model",
}


def _translate(cfg: Config) -> None:
    check_steps(cfg)
    if switch := cfg.last_given(_RANDOM):
        _set_random_resolution(cfg, switch)
    data = cfg.last_given("data.root")
    if data:
        _set_data(cfg, data)
    val = cfg.last_given("val.root")
    if val and val.value is None:
        for name in cfg.val.samples:
            put(cfg, val, f"val.samples.{name}", 0)
    elif val:
        _set_val(cfg, val)
    used = _in_use(cfg.data.weights) + _in_use(cfg.val.samples)
    check_numbers(cfg, "num_dec_blk_to_checkpoint", *(f"data.{name}.z_far" for name in used))


def _set_random_resolution(cfg: Config, switch: Given) -> None:
    """Applies the official option `train.random_reslution` (sic), which varies the image size.

    If true, it overrides a `data.resolution` from the same file or command line, in either order.
    """
    if switch.value not in (True, False, None):
        raise ValueError(f"{_RANDOM} is {switch.value!r}: use true or false")
    size = cfg.last_given("data.resolution")
    if switch.value and size and size.file == switch.file:
        cfg.data.resolution = None
    elif switch.value:
        put(cfg, switch, "data.resolution", None)
    elif cfg.data.resolution is None and not is_overridden(cfg, switch, "data.resolution"):
        raise ValueError("train.random_reslution is false: set data.resolution to one image size")


def _set_data(cfg: Config, data: Given) -> None:
    names = _in_use(cfg.data.weights)
    if not names:
        raise ValueError("all data.weights are 0: set data.weights.folder=1 for your own data")
    refuse_mixture(data, len(names), [f"data.{name}.root" for name in names])
    name = names[0]
    if is_overridden(cfg, data, f"data.{name}.root"):
        return
    section = cfg.data[name]
    former = Path(str(section.root), "val")
    put(cfg, data, f"data.{name}.root", path_of(data))

    if cfg.last_given("val.root") or "test_root" not in section:
        return
    if section.test_root and Path(section.test_root) != former:  # a separate validation set
        return
    held_out = inside(section.root, "val")
    if section.test_root or name != "folder":  # for `folder`, `open_split` finds the split itself
        put_default(cfg, data, f"data.{name}.test_root", held_out)
    if held_out and not _in_use(cfg.val.samples):
        put_default(cfg, data, f"val.samples.{name}", _SAMPLES)


def _set_val(cfg: Config, val: Given) -> None:
    names = list(dict.fromkeys(_in_use(cfg.data.weights) + _in_use(cfg.val.samples)))
    keys = [f"data.{name}.test_root" for name in names if "test_root" in cfg.data[name]]
    if not keys:
        fault = f"'{val.name}' cannot replace the fixed test split of the config's data"
        raise ValueError(f"{fault}: set data.folder.root and val.samples.folder")
    refuse_mixture(val, len(names), keys)
    root = path_of(val)
    put(cfg, val, keys[0], inside(root, "val") or root)
    if not cfg.val.samples[names[0]]:
        put(cfg, val, f"val.samples.{names[0]}", _SAMPLES)


def _in_use(amounts: Config) -> list[str]:
    return [name for name, amount in amounts.items() if amount]


def idle_options(cfg: Config) -> Iterator[Idle]:
    """Yields (option patterns, reason) for options that have no effect. See `warn_of_idle`."""
    for name, weight in cfg.data.weights.items():
        is_validated = cfg.val.samples[name] and not cfg.data[name].get("test_root")
        if not weight and not is_validated:
            keys = ["root"] if cfg.val.samples[name] else cfg.data[name].keys() - {"test_root"}
            yield " ".join(f"data.{name}.{key}" for key in keys), f"data.weights.{name} is 0"
        if not cfg.val.samples[name]:
            yield f"data.{name}.test_root", f"val.samples.{name} is 0"
    if cfg.data.resolution:
        sizes = "data.pixel_count_range data.aspect_ratio_range data.num_resolution"
        yield sizes, "data.resolution is not null"
    if not cfg.data.augment:
        yield "data.aug_*", "data.augment is off"
    if cfg.model.network == "pi3x":
        yield "loss.points conf_target", "the network is Pi3X"
        if cfg.model.use_global_points:
            fault = "no loss in Pi3X, so several ranks fail: set model.use_global_points=false"
            yield Fault("model.use_global_points loss.global_points", fault)
    else:
        yield "conditions loss.rays loss.depth loss.given_* loss.metric", "the network is not Pi3X"
        yield "model.metric_* model.conv_widths", "the network is not Pi3X"
    if not cfg.model.use_global_points:
        yield "loss.global_points", "model.use_global_points is off"
    if not cfg.model.train_conf:
        keys = "loss.confidence conf_target conf_init sky.normalize"
        freeze = cfg.last_given("conf_freeze")
        keys += " conf_freeze" if freeze and not is_in_recipe(cfg, freeze) else ""
        yield keys, "model.train_conf is off"
    elif "confidence" in (cfg.preserve or ()):
        yield "loss.confidence conf_target", "the confidence is distilled: see `preserve`"
    if cfg.model.train_conf and cfg.conf_freeze:
        others = " ".join(f"loss.{name}" for name in cfg.defaults.loss if name != "confidence")
        yield f"{others} freeze_encoder", "only the confidence head trains: set conf_freeze=false"
    if not cfg.checkpointing:
        yield "*num_dec_blk_*", "checkpointing is off"
    if not cfg.model.enc_registers:
        yield "model.enc_num_registers", "model.enc_registers is off"
    yield from misspelt(cfg, "model.enc_ffn", ("mlp", "swiglufused"), "swiglufused")
    yield from misspelt(cfg, "model.rope_angles", ("float32", "activation"), "float32")
    yield from misspelt(cfg, "conf_init", ("random", "point_decoder"), "random")
    yield from misspelt_switches(cfg, "data.*.metres", "data.wai.has_normals")
    if cfg.cycle_momentum and cfg.betas[1] == cfg.defaults.betas[1]:
        yield "betas", "cycle_momentum sets the first beta"


def _required(cfg: Config) -> list[str]:
    keys = ["data.image_num_range", "betas"]
    keys += [] if cfg.data.resolution else ["data.pixel_count_range", "data.aspect_ratio_range"]
    return keys + (["model.conv_widths"] if cfg.model.network == "pi3x" else [])


def _usual(cfg: Config) -> Usual:
    rope = f"rope{cfg.model.rope_base or 0:g}"
    return {
        "model.pos_type": (rope, "set model.rope_base"),
        "model.decoder_size": ("large", "set model.dec_dim, model.dec_depth and model.dec_heads"),
        "train.patch_size": (14, "patches always have 14 pixels"),
    }


def _convert(name: str, value: Any) -> tuple[str, Any]:
    """Converts the official configs' list of image sizes and random-resolution flag to our keys."""
    is_one_of_many = isinstance(value, list) and len(value) == 1 and isinstance(value[0], list)
    if name.endswith(".resolution") and is_one_of_many:
        return name, value[0]
    if name == "data.num_resolution" and isinstance(value, bool):  # from train.random_reslution
        return _RANDOM, value
    return name, value


_ancestor = partial(ancestor_of, folder=Path(__file__).parent)
_KEYS = ("data.root", "val.root", _RANDOM)
SHARED = config.Shared(_KEYS, _translate, _HINTS, _ancestor, _required, _usual, _convert)
