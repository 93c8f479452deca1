"""All that the scripts do to a built FoundationStereo for speed.

Training compiles the GRU iterations, in the form of iterations.py. The features, the cost volume,
the hourglass, validation and visualization stay eager. Inference stores the weights in 16 bits.
"""

import math
from collections.abc import Callable, Sequence
from functools import partial

import torch
from torch.optim import Optimizer

from common.activations import has_room, is_automatic, is_within
from common.borrowed import move
from common.compiling import begin, is_wanted
from common.options import Options

from .iterations import compiled_iterations
from .model import FoundationStereo
from .weights import round_weights

# Activations in 16 bits. Measured: 44.3 GiB for 4 pairs of 736x320, with 22 iterations and 416
# disparities
_BYTES_PER_PIXEL = 50_500


def for_training(
    model: FoundationStereo,
    optimizers: Sequence[Optimizer],
    cfg: Options,
    say: Callable[[str], None],
    steps: float = math.inf,
) -> bool:
    """Decides `checkpointing: auto`, and compiles in place for a run of so many steps. Returns
    whether `auto` has found room to keep the activations.

    Call this on all ranks, after copying the model for an EMA, and before DDP.
    """
    has_one_size = len(cfg.data.image_sizes or []) == 1
    torch.backends.cudnn.benchmark = has_one_size and not cfg.deterministic
    keeps = is_automatic(cfg) and has_room(model, optimizers, activation_bytes(model, cfg), say)
    if keeps:
        model.checkpointing = False
    if is_wanted(cfg, model, steps) and begin(cfg, say):
        model.compiled_iterations = partial(compiled_iterations, any_size=not has_one_size)
        say("compile: on, for the GRU refinement iterations")
    return keeps


def for_inference(
    model: FoundationStereo, device: torch.device, dtype: torch.dtype | None, scoring: bool = False
) -> FoundationStereo:
    """Moves a loaded model to `device`. It must then run under autocast to `dtype`, if given.

    scoring: changes nothing here, as eval.py and infer.py use the same kernels.
    """
    if dtype:
        round_weights(model, dtype)
    return move(model, device)


def activation_bytes(model: FoundationStereo, cfg: Options) -> float | None:
    if not is_within(cfg.model, cfg.defaults.model):
        return None
    sizes = cfg.data.image_sizes
    pixels = max(map(math.prod, sizes)) if sizes else cfg.data.area_range[1]
    precision = 2 if cfg.amp == "off" else 1
    return _BYTES_PER_PIXEL * cfg.batch_size * pixels * precision * max(1, cfg.train_iters / 22)
