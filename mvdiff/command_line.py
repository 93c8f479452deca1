"""Handles the options that all five trainers share. mvdiff's config uses the same names."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from common import config
from common.command_line import Fault, Idle, check_numbers, misspelt, put
from common.config import Config
from common.options import presets
from common.options.usual import Usual
from common.resume.saved import Saved
from common.sets.user_set import is_class
from common.zoo.ancestry import ancestor_of

from .readers import lacks_normals
from .training import old_runs
from .weights import folder_of, unet_file

_IMAGE_SIZE = "train_dataset.img_wh"
_CROSS_DOMAIN = "*joint*"  # the attention layers between the colour and normal domains
_HINTS = {
    "length": "--steps sets the length of the schedule, or --epochs with --steps null",
    "schedule": "--lr_scheduler selects the schedule, and --warmup_steps sets its warm-up",
    "ema": "--ema and --ema_decay set the moving average, whose decay always warms up",
    "encoder": "mvdiff trains no encoder, only the UNet; trainable_modules selects parts of it",
    "optimizer": "mvdiff always uses AdamW, with --lr, --weight_decay, --betas and --eps",
    "exclude": "data.invalid_list sets a JSON list of objects to skip",
    "scored": "val.objects sets the number of validation objects",
    "size": "data.resolution sets the image size",
    "augmentation": "data.augment varies the input view, and data.background the background",
    "pretrained": "parts.vae and parts.image_encoder set the encoders' weights",
}


def _translate(cfg: Config) -> bool:
    assumes_resume = old_runs.keep_init(cfg)
    _take_image_size(cfg)
    val = cfg.last_given("val.root")
    if val and val.name == "val" and val.value is None:
        put(cfg, val, "val.objects", 0)
    elif val and val.name == "val" and cfg.val.objects == 0:
        put(cfg, val, "val.objects", cfg.defaults.val.objects)
    check_numbers(cfg, "data.max_objects")
    return assumes_resume


def _take_image_size(cfg: Config) -> None:
    """Sets `data.resolution` from the official Wonder3D option `img_wh`.

    Does nothing when resuming a run from a version that ignored `img_wh`.
    """
    size = cfg.ignored.get(_IMAGE_SIZE)
    is_square = isinstance(size, list) and len(size) == 2 and size[0] == size[1]
    if not is_square or size[0] == cfg.data.resolution or cfg.last_given("data.resolution"):
        return
    run = presets.resumed_run(cfg, config.read)
    if run is None or run.first_format >= 9:
        config.assign(cfg, "data.resolution", size[0], cfg.free_sections)
        del cfg.ignored[_IMAGE_SIZE]


def _usual(cfg: Config) -> Usual:
    masks = "mask files are used where they exist, and otherwise the alpha channel"
    revision = None, "pass --init OWNER/NAME@REVISION"
    usual = {
        _IMAGE_SIZE: ([cfg.data.resolution] * 2, "images are square: set data.resolution"),
        "scale_input_latents": (True, "the input's latent is always scaled"),
        "use_8bit_adam": (False, "the optimizer is AdamW; to save memory, set lora"),
        "revision": revision,
        "non_ema_revision": revision,
        "variant": (None, "name the variant's files in parts.unet, parts.vae and so on"),
        "random_flip": (False, "flipping the views would break their geometry"),
        "read_mask": (True, masks),
        "train_dataset.read_mask": (True, masks),
        "train_dataset.mix_color_normal": (cfg.data.pred_type == "mix", "set data.pred_type"),
        "validation_dataset.root_dir": (cfg.val.root or cfg.data.root, "set val.root"),
    }
    if not cfg.trainable_modules:  # the second stage adds no input channels
        zero = "new input channels always start at zero"
        usual["unet_from_pretrained_kwargs.zero_init_conv_in"] = True, zero
    return usual


def fit_to_colours(cfg: Config, saved: Saved | None, warn: Callable[[str], None]) -> None:
    """Switches to colour-only training if `--data` has no normals.

    The output of `tools/data.py convert` is one such data set.
    """
    if cfg.data.pred_type not in ("joint", "mix") or "pred_type" in cfg.data.typed:
        return
    if cfg.debug or cfg.data.cache or cfg.data.root is None or is_class(cfg.data.root):
        return
    if saved and saved.resumes:
        applies = saved.record.options.get("data.pred_type") == "color"
    else:
        applies = any(option.name == "data" for option in cfg.given)
    if not (applies and lacks_normals(cfg.data.root)):
        return
    cfg.data.pred_type = "color"
    for key in {"cd_attention_mid", "cd_attention_last"} - cfg.model.typed:
        cfg.model[key] = False
    if _CROSS_DOMAIN not in cfg.init_allow:
        cfg.init_allow = [*cfg.init_allow, _CROSS_DOMAIN]
    result = "training colours only (data.pred_type=color), without cross-domain attention"
    warn(f"WARNING: {cfg.data.root} has no normals: {result}")


def idle_options(cfg: Config, unet: Any) -> Iterator[Idle]:
    """Yields (option patterns, reason) for options that have no effect. See `warn_of_idle`."""
    if cfg.val.objects == 0:
        yield "val.root", "val.objects is 0"
    if not any(weight.requires_grad for weight in unet.class_embedding.parameters()):
        yield "camera_lr", "the camera embedding is frozen"
    if not (cfg.noise.drop_conditions and cfg.noise.drop_rate):
        yield "noise.drop_rule noise.drop_type", "no condition is dropped"
    if not cfg.noise.drop_conditions:
        yield "noise.drop_rate", "noise.drop_conditions is off"
    if cfg.noise.one_step:
        yield "noise.timestep_sharing", "noise.one_step trains a single time step"
        if cfg.loss.snr_rule != "paper" and (cfg.loss.snr_gamma is None or cfg.loss.snr_gamma > 1):
            yield "loss.snr_gamma", "noise.one_step trains a single time step, whose weight is 1"
    elif cfg.prediction_type == "sample" and cfg.loss.snr_gamma is not None:
        fault = "the value sample, which gets epsilon's Min-SNR weights: set loss.snr_gamma=null"
        yield Fault("prediction_type", fault)
    yield from misspelt(cfg, "data.crop", ("center", "random", None), "random")
    if cfg.lr_scheduler == "cosine_with_restarts":
        yield Fault("lr_scheduler", "no restarts: cosine_with_restarts is one cycle, as is cosine")
    if cfg.loss.snr_gamma is None:
        yield "loss.snr_rule", "loss.snr_gamma is null"
    if not cfg.model.multiview_attention:
        yield "model.sparse_mv_attention", "model.multiview_attention is off"
    if cfg.lr_scheduler == "constant":
        yield "warmup_steps", "lr_scheduler is constant"


def _required(cfg: Config) -> list[str]:
    return ["betas", "val.guidance"]


def _ancestor(name: str) -> str:
    if folder_of(name) != name:  # the short name of a published network
        return "none"
    return ancestor_of(name, Path(__file__).parent, unet_file)


SHARED = config.Shared((), _translate, _HINTS, _ancestor, _required, _usual)
