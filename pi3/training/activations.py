"""The memory of a step without recomputation, for `checkpointing: auto`."""

import math


from common.activations import has_room, is_automatic, is_within
from common.log import Logger
from common.options import Options

from ..model import PATCH, Pi3

# In 16 bits, for 36 blocks of the decoder and 10 of the heads. Measured: 66.7 GiB for 24 images
# of 504x504, and 35.1 GiB for 64 of 224x224
_BYTES_PER_TOKEN = 2_300_000
_BLOCKS = 46
_OWN_CHOICES = ("num_dec_blk_to_checkpoint", "model.num_dec_blk_not_to_checkpoint")


def choose_checkpointing(model: Pi3, cfg: Options, log: Logger) -> None:
    """With `checkpointing: auto`, turns recomputation off if the largest batch fits without."""
    if not (is_automatic(cfg) and may_keep(model, cfg)):
        return
    if has_room(model, activation_bytes(model, cfg), log.text):
        model.blocks_kept = len(model.decoder)


def may_keep(model: Pi3, cfg: Options) -> bool:
    """A frozen decoder has nothing to keep, and a number of blocks that the user chose stays."""
    trains_decoder = any(weight.requires_grad for weight in model.decoder.parameters())
    return trains_decoder and not any(map(cfg.is_chosen, _OWN_CHOICES))


def activation_bytes(model: Pi3, cfg: Options) -> float | None:
    is_pi3 = cfg.model.network == "pi3" and not cfg.model.encoder and model.matches is None
    if not (is_pi3 and is_within(cfg.model, cfg.defaults.model)):
        return None
    size = cfg.data.resolution
    pixels = math.prod(size) if size else cfg.data.pixel_count_range[1]
    images = max(cfg.batch_size, cfg.data.image_num_range[0])
    blocks = _BLOCKS + 5 * bool(model.conf_decoder) + 8 * bool(model.global_points_decoder)
    blocks += 24 * any(weight.requires_grad for weight in model.encoder.parameters())
    precision = 2 if cfg.amp == "off" else 1
    return _BYTES_PER_TOKEN * images * (pixels / PATCH**2 + 5) * precision * blocks / _BLOCKS
