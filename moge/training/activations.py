"""The memory of a step without recomputation, for `checkpointing: auto`."""

import math
from pathlib import Path
from typing import Any

from common import config
from common.activations import has_room, is_automatic, is_within
from common.log import Logger
from common.options import Options

from ..nets.dinov2 import DINOv2

# In float32 with ViT-L. Measured for two images of 1000x1000: 22 GiB with MoGe-2's 3,600 tokens
# (16 GiB in bf16), and 14 GiB with MoGe-1's 2,500
_BYTES_PER_TOKEN = 3_000_000
_BYTES_PER_PIXEL = 1_500


def choose_checkpointing(model: Any, cfg: Options, log: Logger) -> None:
    """With `checkpointing: auto`, turns recomputation off if the largest batch fits without."""
    if is_automatic(cfg) and has_room(model, activation_bytes(model, cfg), log.text):
        for part in model.modules():
            if hasattr(part, "checkpointing"):
                part.checkpointing = False


def activation_bytes(model: Any, cfg: Options) -> float | None:
    published = config.read(Path(__file__).parents[1] / f"configs/{model.version}.json")["model"]
    apart = ("encoder", "encoder_options", "intermediate_layers", "num_tokens_range")
    decoder = {key: value for key, value in cfg.model.items() if key not in apart}
    vit = model.backbone
    is_known = isinstance(vit, DINOv2) and vit.embed_dim <= 1024 and len(vit.blocks) <= 24
    if not (is_known and is_within(decoder, published)):
        return None
    sizes = cfg.data.image_sizes
    pixels = max(map(math.prod, sizes)) if sizes else cfg.data.area_range[1]
    tokens = model.num_tokens_range[1]
    return cfg.batch_size * (_BYTES_PER_TOKEN * tokens + _BYTES_PER_PIXEL * pixels)
