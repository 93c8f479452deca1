"""The regions that `compile=true` compiles: the encoder's blocks, and the functions of the losses
and alignments that are marked with `@region`. Sizes change with every step, so all are dynamic.
"""

from collections.abc import Callable
from functools import cache
from typing import Any

import torch
from torch import Tensor

from common.compiling import report_failures
from common.config import Config
from common.state import TrainState


def compile_regions(state: TrainState, cfg: Config, tell: Callable[[str], None]) -> None:
    """Compile as `cfg.compile` says. `tell` gets the lines for the log, now and during the run."""
    if not cfg.compile:
        return
    report_failures(tell)
    # A graph for each kind of alignment and setting of a loss: more than torch keeps by default
    torch._dynamo.config.cache_size_limit = 64
    for block in state.model.backbone.blocks:  # type: ignore
        block.compile(dynamic=True)
    vars(state)["run_region"] = _run_compiled  # train_step runs the losses with it
    tell("compile: on, for the encoder's blocks and the losses")


def _run_compiled(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Call a region so that one graph serves all sizes."""
    from torch._functorch import config as autograd
    from torch.fx.experimental import _config as shapes

    # Sizes that are equal or 1 in the first call need not stay so
    settings = {"use_duck_shape": False}
    if hasattr(shapes, "backed_size_oblivious"):  # not in older versions of PyTorch
        settings["backed_size_oblivious"] = True
    if any(isinstance(value, Tensor) and not value.numel() for value in args):
        return function(*args, **kwargs)  # an alignment without any valid point
    with (
        shapes.patch(settings),  # type: ignore
        torch._dynamo.config.patch(specialize_float=True),  # type: ignore
        # Keep only the inputs for the backward pass. If Inductor changes the layout of anything
        # else that is kept, PyTorch 2.14 fixes its strides at those of the first size
        autograd.patch(activation_memory_budget=0),  # type: ignore
    ):
        return _compiled(function)(*_uniform(args), **kwargs)


@cache
def _compiled(function: Callable[..., Any]) -> Callable[..., Any]:
    return torch.compile(function, dynamic=True)


def _uniform(value: Any) -> Any:
    """Tensors in one layout. Other strides, an offset or a view's base would need another graph."""
    if isinstance(value, dict):
        return {name: _uniform(item) for name, item in value.items()}
    if isinstance(value, tuple):
        return tuple(_uniform(item) for item in value)
    if not isinstance(value, Tensor):
        return value
    # contiguous() would keep an offset, and any stride of an axis of length 1
    if value.storage_offset() or value.stride() != torch.empty(value.shape, device="meta").stride():
        value = value.clone(memory_format=torch.contiguous_format)
    return value if value.requires_grad and torch.is_grad_enabled() else value.detach()
