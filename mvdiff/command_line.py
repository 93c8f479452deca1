"""The options that all five trainers share. Here they are keys of configs/default.yaml already."""

from collections.abc import Callable

from common import config
from common.command_line import put
from common.config import Config
from common.saved import Saved
from common.sets.user_set import is_class

from .readers import lacks_normals

_CROSS_DOMAIN = "*joint*"  # the layers between colours and normals
_HINTS = {
    "length": "--steps sets the length of the schedule, or --epochs with --steps null",
    "schedule": "--lr_scheduler names the schedule, and --warmup_steps sets its warm-up",
    "ema": "--ema and --ema_decay set the moving average, whose decay always warms up",
    "encoder": "mvdiff trains no encoder, only the UNet; trainable_modules chooses parts of it",
    "optimizer": "mvdiff always uses AdamW, with --lr, --weight_decay, --betas and --eps",
    "exclude": "data.invalid_list names a JSON list of objects to leave out",
    "scored": "val.objects sets the number of validation objects",
    "size": "data.resolution sets the side of the images",
    "augmentation": "data.augment varies the input view, and data.background the background",
    "pretrained": "parts.vae and parts.image_encoder name the encoders' weights",
}


def _translate(cfg: Config) -> None:
    val = cfg.last_given("val.root")
    if val and val.name == "val" and val.value is None:
        put(cfg, val, "val.objects", 0)
    elif val and val.name == "val" and cfg.val.objects == 0:
        put(cfg, val, "val.objects", cfg.defaults.val.objects)


def fit_to_colours(cfg: Config, saved: Saved | None, warn: Callable[[str], None]) -> None:
    """Train colours only if `--data` has no normals, like the output of `tools/data.py convert`."""
    if cfg.data.pred_type not in ("joint", "mix") or "pred_type" in cfg.data.typed:
        return
    if cfg.debug or cfg.data.cache or is_class(cfg.data.root):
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


SHARED = config.Shared((), _translate, _HINTS)
