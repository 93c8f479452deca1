"""The memory of a step without recomputation, for `checkpointing: auto`."""

import math


from common.activations import has_room, is_automatic, is_within
from common.log import Logger
from common.options import Options

from ..model import FoundationStereo

# In 16 bits. Measured: 44.3 GiB for 4 pairs of 736x320, with 22 iterations and 416 disparities
_BYTES_PER_PIXEL = 50_500


def choose_checkpointing(model: FoundationStereo, cfg: Options, log: Logger) -> None:
    """With `checkpointing: auto`, turns recomputation off if the largest batch fits without."""
    if is_automatic(cfg) and has_room(model, activation_bytes(model, cfg), log.text):
        model.checkpointing = False


def activation_bytes(model: FoundationStereo, cfg: Options) -> float | None:
    if not is_within(cfg.model, cfg.defaults.model):
        return None
    sizes = cfg.data.image_sizes
    pixels = max(map(math.prod, sizes)) if sizes else cfg.data.area_range[1]
    precision = 2 if cfg.amp == "off" else 1
    return _BYTES_PER_PIXEL * cfg.batch_size * pixels * precision * max(1, cfg.train_iters / 22)
