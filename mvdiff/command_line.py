"""The options that all five trainers share. Here they are keys of configs/default.yaml already."""

from common import config
from common.command_line import put
from common.config import Config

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


SHARED = config.Shared((), _translate, _HINTS)
