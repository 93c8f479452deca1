"""All that the scripts do to a built Pi3 for speed.

Training compiles the transformer blocks. The heads and the losses stay eager. Inference stores the
weights in 16 bits. It does not compile: on an H200, that saved 29 % of the 0.09 s that 8 views
take, but cost 13 s.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from common.activations import has_room, is_automatic, is_within
from common.borrowed import move
from common.compiling import begin, is_wanted, use_dynamic_sizes
from common.gpu import set_tf32
from common.options import Options

from .model import PATCH, Pi3
from .nets import dinov2
from .nets.blocks import Block, CrossBlock
from .weights import round_weights

# Activations in 16 bits, for 36 blocks of the decoder and 10 of the heads. Measured: 66.7 GiB for
# 24 images of 504x504, and 35.1 GiB for 64 of 224x224
_BYTES_PER_TOKEN = 2_300_000
_BLOCKS = 46
_OWN_CHOICES = ("num_dec_blk_to_checkpoint", "model.num_dec_blk_not_to_checkpoint")


def for_training(
    model: Pi3,
    optimizers: Sequence[Optimizer],
    cfg: Options,
    say: Callable[[str], None],
    steps: float = math.inf,
) -> bool:
    """Decides `checkpointing: auto`, and compiles in place for a run of so many steps. Returns
    whether `auto` has found room to keep the activations.

    Call this on all ranks, after copying the model for an EMA, and before DDP.
    """
    is_open = is_automatic(cfg) and may_keep(model, cfg)
    keeps = is_open and has_room(model, optimizers, activation_bytes(model, cfg), say)
    if keeps:
        model.blocks_kept = len(model.decoder)
    if is_wanted(cfg, model, steps) and begin(cfg, say):
        compile_blocks(model)
        say("compile: on, for the transformer blocks")
    return keeps


def for_inference(
    model: Pi3, device: torch.device, dtype: torch.dtype | None, scoring: bool = False
) -> Pi3:
    """Moves a loaded model to `device`. It must then run under autocast to `dtype`, if given.

    scoring: for eval.py, which computes as validation does: without TF32.
    """
    if dtype:
        round_weights(model, dtype)
        # For Pi3X's heads, as in training and in the official code
        set_tf32(False, in_convolutions=not scoring)
    return move(model, device)


def transformer_blocks(model: nn.Module) -> list[nn.Module]:
    """Returns the blocks that are individually compiled and sharded."""
    kinds = (dinov2.Block, Block, CrossBlock)
    return [module for module in model.modules() if isinstance(module, kinds)]


def compile_blocks(model: nn.Module, **options: Any) -> None:
    """Compiles each block separately, so that blocks of the same type share their graphs.

    options: keyword arguments for torch.compile.
    """
    use_dynamic_sizes()  # views and sizes change in every step
    for block in transformer_blocks(model):
        block.compile(dynamic=True, **options)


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
