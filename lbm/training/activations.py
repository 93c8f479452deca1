"""The memory of a step without recomputation, for `checkpointing: auto`."""

import math


from common.activations import has_room, is_automatic, is_within
from common.log import Logger
from common.options import Options
from common.ranks import gather

from ..model import LBM

# In 16 bits. Measured: 14.2 GiB for 4 clips of 24 frames of 512x384, with 256 points
_BYTES_PER_FRAME = 159e6
_PIXELS = 512 * 384
_POINTS = 256


def choose_checkpointing(model: LBM, cfg: Options, log: Logger) -> None:
    """With `checkpointing: auto`, turns recomputation on if a GPU has no room without it.

    The published batch fits most cards, so a CPU, a larger network and CUDA graphs keep it off.
    """
    if not (is_automatic(cfg) and all(gather(may_recompute(cfg) and model.device.type == "cuda"))):
        return
    if not has_room(model, activation_bytes(model, cfg), log.text):
        model.checkpointing = model.backbone.checkpointing = True


def may_recompute(cfg: Options) -> bool:
    sizes = {key: value for key, value in cfg.model.items() if key != "input_size"}
    return not cfg.cuda_graphs and is_within(sizes, cfg.defaults.model)


def activation_bytes(model: LBM, cfg: Options) -> float:
    size = max(math.prod(cfg.model.input_size) / _PIXELS, cfg.data.points / _POINTS)
    precision = 2 if cfg.amp == "off" else 1
    return _BYTES_PER_FRAME * cfg.batch_size * cfg.data.frames * size * precision
