"""Handles the options that all five trainers share. mvdiff's config uses the same names."""

from collections.abc import Callable, Iterator
from pathlib import Path

from common import config
from common import options as parsing
from common.command_line import Idle, check_choice, check_numbers, put, take_auto_switches
from common.options import NULLABLE, Options, Schema
from common.user_data import is_class
from common.weights import ancestor_of, read_weights

from .model import UNet
from .readers import CROPS, lacks_normals
from .weights import PARTS, folder_of, read_config, unet_file, weights_file, weights_folders

WEIGHT_OPTIONS = [*(f"parts.{part}" for part in PARTS), "from_scratch"]  # fixed in a run, as `init`
_SCHEDULES = ("constant", "constant_with_warmup", "linear", "cosine", "cosine_with_restarts")
_CHOICES = {
    "data.pred_type": ("mix", "joint", "normal", "color"),
    "data.clip_resize": ("pil", "tensor_noaa"),
    "noise.timestep_sharing": ("group", "row", "object"),
    "noise.cond_latent": ("mode", "sample"),
    "noise.drop_rule": ("separate", "both"),
    "noise.drop_type": ("drop_as_a_whole", "drop_joint", "drop_independent"),
    "loss.snr_rule": ("seed", "paper", "wonder3d"),
    "lr_scheduler": (*_SCHEDULES, "polynomial"),
}
_NULLABLE = ("steps", "warmup_steps", "val.*objects", "val.first", "loss.snr_gamma")
_NULLABLE += ("noise.offset", "noise.perturbation", "model.num_views")
_IMAGE_SIZE = "train_dataset.img_wh"
_CROSS_DOMAIN = "*joint*"  # the attention layers between the colour and normal domains
_DROPPING = "noise.drop_conditions noise.drop_rate"


def parse(words: list[str], doc: str | None = None) -> Options:
    return parsing.parse(words, doc or "", SCHEMA)


def complete(cfg: Options, warn: Callable[[str], None] = print) -> None:
    """Fills in the options that the data and the initial weights decide, in a new run."""
    check_choice(cfg, "data.crop", CROPS)
    init = cfg.last_given("init")
    if weights_file(cfg) and init and init.value:  # the file has only a UNet: keep the other parts
        cfg.init = init.value
    _fit_to_colours(cfg, warn)
    _adopt_architecture(cfg)


def _translate(cfg: Options) -> None:
    take_auto_switches(cfg, "checkpointing", "compile")
    if cfg.model.num_views is None:  # as in Wonder3D's files
        cfg.model.num_views = cfg.defaults.model.num_views
    if cfg.amp == "no":
        cfg.amp = "off"
    if isinstance(cfg.data.crop, bool):  # center_crop
        cfg.data.crop = "center" if cfg.data.crop else "random"
    cfg.save_every = cfg.save_every or 0
    cfg.validate_every = cfg.validate_every or 0
    is_unset = cfg.data.pred_type == "mix" and not (cfg.debug or cfg.last_given("data.pred_type"))
    if is_unset and cfg.model.cd_attention_mid:  # as in Wonder3D's config of stage 2
        cfg.data.pred_type = "joint"
    _take_image_size(cfg)
    val = cfg.last_given("val.root")
    if val and val.name == "val" and val.value is None:
        put(cfg, val, "val.objects", 0)
    elif val and val.name == "val" and cfg.val.objects == 0:
        put(cfg, val, "val.objects", cfg.defaults.val.objects)

    check_numbers(cfg, "data.max_objects")
    for key, choices in _CHOICES.items():
        check_choice(cfg, key, choices)
    if cfg.lora and cfg.trainable_modules:
        raise ValueError("lora and trainable_modules are mutually exclusive: set only one")


def _take_image_size(cfg: Options) -> None:
    """Sets `data.resolution` from the official Wonder3D option `img_wh`."""
    size = cfg.ignored.get(_IMAGE_SIZE)
    is_square = isinstance(size, list) and len(size) == 2 and size[0] == size[1]
    if size and not is_square:
        raise ValueError(f"only square images are implemented, but {_IMAGE_SIZE} is {size}")
    if is_square and not cfg.last_given("data.resolution"):
        cfg.data.resolution = config.fit(size[0], cfg.defaults.data.resolution, _IMAGE_SIZE)
        del cfg.ignored[_IMAGE_SIZE]


def _fit_to_colours(cfg: Options, warn: Callable[[str], None]) -> None:
    """Switches to colour-only training if `--data` has no normals.

    The output of `tools/data.py convert` is one such data set.
    """
    if cfg.data.pred_type not in ("joint", "mix") or cfg.is_typed("data.pred_type"):
        return
    if cfg.debug or cfg.data.cache or cfg.data.root is None or is_class(cfg.data.root):
        return
    if not (any(option.name == "data" for option in cfg.given) and lacks_normals(cfg.data.root)):
        return
    cfg.data.pred_type = "color"
    for key in ("cd_attention_mid", "cd_attention_last"):
        if not cfg.is_typed(f"model.{key}"):
            cfg.model[key] = False
    if _CROSS_DOMAIN not in cfg.init_allow:
        cfg.init_allow = [*cfg.init_allow, _CROSS_DOMAIN]
    result = "training colours only (--data.pred_type color), without cross-domain attention"
    warn(f"WARNING: {cfg.data.root} has no normals: {result}")


def _adopt_architecture(cfg: Options) -> None:
    """Fills in the keys of `model` that the config leaves unset: all from `parts.unet_config`, or
    else the views and their attention from the initial weights.
    """
    keys = ["num_views", "multiview_attention", "sparse_mv_attention", "cd_attention_last"]
    if cfg.parts.unet_config:
        stored = read_config(cfg.parts.unet_config, "unet")
        keys += ["cd_attention_mid", "projection_class_embeddings_input_dim"]
        joins = stored.get("cd_attention_mid") and not cfg.last_given("model.cd_attention_mid")
        if joins and cfg.data.pred_type == "mix" and not cfg.last_given("data.pred_type"):
            cfg.data.pred_type = "joint"
    elif file := weights_file(cfg):
        stored = read_weights(unet_file(file))[1].get("config") or {}
    elif cfg.from_scratch:
        return
    else:
        stored = read_config(weights_folders(cfg)["unet"], "unet")
    for key in keys:
        is_possible = cfg.data.pred_type == "joint" or not key.startswith("cd_attention")
        if is_possible and stored.get(key) is not None and not cfg.last_given(f"model.{key}"):
            cfg.model[key] = stored[key]


def idle_options(cfg: Options, model: UNet) -> Iterator[Idle]:
    """Yields (option patterns, reason) for options that have no effect. See `refuse_idle`."""
    if cfg.val.root and not cfg.val.objects:
        yield "val.root", "val.objects is 0"
    if not any(weight.requires_grad for weight in model.class_embedding.parameters()):
        yield "camera_lr", "the camera embedding is frozen", "trainable_modules lora"
    if not (cfg.noise.drop_conditions and cfg.noise.drop_rate):
        yield "noise.drop_rule noise.drop_type", "no condition is dropped", _DROPPING
    if cfg.noise.drop_rate and not cfg.noise.drop_conditions:
        yield "noise.drop_rate", "noise.drop_conditions is off"
    if cfg.noise.one_step:
        yield "noise.timestep_sharing", "noise.one_step trains a single time step"
        if cfg.loss.snr_rule != "paper" and (cfg.loss.snr_gamma or 0) > 1:
            yield "loss.snr_gamma", "noise.one_step trains a single time step, whose weight is 1"
    if cfg.loss.snr_gamma is None:
        yield "loss.snr_rule", "loss.snr_gamma is null"
    if cfg.model.sparse_mv_attention and not cfg.model.multiview_attention:
        yield "model.sparse_mv_attention", "model.multiview_attention is off"
    if cfg.warmup_steps != 0 and cfg.lr_scheduler == "constant":
        yield "warmup_steps", "lr_scheduler is constant: choose constant_with_warmup"


def _ancestor(name: str) -> str:
    if folder_of(name) != name:  # the short name of a published network
        return "none"
    return ancestor_of(name, Path(__file__).parent, unet_file)


SCHEMA = Schema(
    Path(__file__).parent / "configs" / "default.yaml",
    _translate,
    nullable=(*NULLABLE, *_NULLABLE),
    counts=("val.batch_size",),
    fractions=("noise.drop_rate",),
    required=lambda cfg: ["betas", "val.guidance"],
    optional=("parts.*", "data.cache", "data.object_list", "data.invalid_list", "val.pictures"),
    lists=("trainable_modules",),
    recipes="image.yaml joint.yaml variation.yaml",
    ancestor_of=_ancestor,
)
