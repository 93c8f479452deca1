"""The memory of a step without recomputation, for `checkpointing: auto`."""

from common.activations import has_room, is_automatic
from common.log import Logger
from common.options import Options

from ..model import UNet
from ..nets.levels import Level

# In 16 bits. Measured in stage 1: 41.4 GiB for 32 objects in 6 views of 32x32 latents
_BYTES_PER_CELL = 226_000
_PER_DOMAIN_ATTENTION = 0.15  # more, for each of the two places where the domains can be joined
_PUBLISHED_WEIGHTS = 915e6


def choose_checkpointing(model: UNet, cfg: Options, log: Logger) -> None:
    """With `checkpointing: auto`, turns recomputation off if the largest batch fits without."""
    if is_automatic(cfg) and has_room(model, activation_bytes(model, cfg), log.text):
        for part in model.modules():
            if isinstance(part, Level):
                part.checkpointing = False


def activation_bytes(model: UNet, cfg: Options) -> float | None:
    weights = sum(it.numel() for name, it in model.named_parameters() if "lora_" not in name)
    first = model.down_blocks[0]
    depth = sum(name.endswith(".attn1") for name, _ in first.named_modules())
    if weights > _PUBLISHED_WEIGHTS or model.time_width > 320 or depth > 2:
        return None
    domains = 2 if cfg.data.pred_type == "joint" else 1
    cells = cfg.batch_size * domains * model.num_views * model.sample_size**2
    precision = 2 if cfg.amp == "off" else 1
    return _BYTES_PER_CELL * cells * precision * (1 + _PER_DOMAIN_ATTENTION * model.joins_domains)
