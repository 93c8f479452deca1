"""All that the scripts do to a built MoGe for speed.

Training compiles the encoder's blocks, with dynamic sizes, because these change with every step.
The decoder and the losses stay eager: compiled losses gained 2 % on an H200. Inference stores the
weights in 16 bits.

These are faster on an H200, but are not used:

- Attention in bf16 saves 42 % of MoGe-1's float32 step. But with DINOv2-small's real weights, it
  changes the encoder's gradients by 5 %, against 0.4 % at TF32's precision (measured on a CPU).
- Attention in TF32, by FlexAttention, saves 27 % of that step. It needs compiling, and was timed
  with only one number of tokens.
- Results in pinned memory save 13 to 18 % of an inference, which is less than its time varies. The
  results would also keep that memory pinned.
"""

import math
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch
from torch.optim import Optimizer

from common import config
from common.activations import has_room, is_automatic, is_within
from common.borrowed import move
from common.compiling import begin, is_wanted, use_dynamic_sizes
from common.options import Options

from .model import MoGe
from .nets.dinov2 import DINOv2
from .weights import round_weights

# Activations in float32 with ViT-L. Measured for two images of 1000x1000: 22 GiB with MoGe-2's
# 3,600 tokens (16 GiB in bf16), and 14 GiB with MoGe-1's 2,500
_BYTES_PER_TOKEN = 3_000_000
_BYTES_PER_PIXEL = 1_500


def for_training(
    model: Any,
    optimizers: Sequence[Optimizer],
    cfg: Options,
    say: Callable[[str], None],
    steps: float = math.inf,
) -> bool:
    """Decides `checkpointing: auto`, and compiles in place for a run of so many steps. Returns
    whether `auto` has found room to keep the activations.

    Call this on all ranks, after copying the model for an EMA, and before DDP.
    """
    keeps = is_automatic(cfg) and has_room(model, optimizers, activation_bytes(model, cfg), say)
    if keeps:
        for part in model.modules():
            if hasattr(part, "checkpointing"):
                part.checkpointing = False
    if is_wanted(cfg, model, steps) and begin(cfg, say):
        use_dynamic_sizes()
        for block in model.backbone.blocks:
            block.compile(dynamic=True)
        say("compile: on, for the encoder's blocks")
    return keeps


def for_inference(
    model: MoGe, device: torch.device, dtype: torch.dtype | None, scoring: bool = False
) -> MoGe:
    """Moves a loaded model to `device`. It must then run under autocast to `dtype`, if given.

    scoring: changes nothing here, as eval.py and infer.py use the same kernels.
    """
    if dtype:
        round_weights(model, dtype)
    return move(model, device)


def activation_bytes(model: Any, cfg: Options) -> float | None:
    published = config.read(Path(__file__).parent / f"configs/{model.version}.json")["model"]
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
