"""Applies torch.compile to the encoder's blocks and parts of the losses, for `compile=true`.

Those parts are the loss and alignment functions marked with `@region`. They end where the host
waits for the device. All sizes are dynamic, because they change with every step. The decoder and
random sampling stay eager.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import cache
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from common import scope
from common.compiling import can_compile, report_failures
from common.log import Logger
from common.options import Options

from ..nets.regions import running


def speed_up(model: Any, cfg: Options, log: Logger) -> None:
    """Compiles the encoder's blocks in place, if `cfg.compile` is on. Call this before DDP."""
    if not (cfg.compile and can_compile(log.text)):
        return
    report_failures(log.text)
    # Each kind of alignment and each loss setting needs a graph, which exceeds the default limit
    scope.set_attribute(torch._dynamo.config, "cache_size_limit", 64)
    for block in model.backbone.blocks:
        block.compile(dynamic=True)
    log.text("compile: on, for the encoder's blocks and the losses")


def compiled_losses(cfg: Options) -> AbstractContextManager[None]:
    """A block in which the `@region` functions run compiled, if `cfg.compile` is on."""
    is_on = cfg.compile and can_compile(lambda reason: None)  # `speed_up` has logged it
    return running(_run_compiled if is_on else None)


def _run_compiled(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Calls a compiled version of the `@region` function, with one graph for all input sizes.

    With gradients enabled, a batch of a single image needs a second graph.
    """
    from torch._functorch import config as autograd
    from torch.fx.experimental import _config as shapes

    tensors = [value for value in tree_leaves(args) if isinstance(value, Tensor)]
    if not all(tensor.numel() for tensor in tensors):
        return function(*args, **kwargs)  # an alignment without any valid point
    has_backward = torch.is_grad_enabled() and any(tensor.requires_grad for tensor in tensors)

    # Do not specialize on sizes that happen to be equal, or 1, in the first call. But leave
    # backed_size_oblivious off if there is a backward pass: with it, PyTorch 2.14 specializes the
    # backward graph on the strides of the first call.
    settings = {"use_duck_shape": False}
    if hasattr(shapes, "backed_size_oblivious"):  # not in older versions of PyTorch
        settings["backed_size_oblivious"] = not has_backward
    with (
        shapes.patch(settings),  # type: ignore
        torch._dynamo.config.patch(specialize_float=True),  # type: ignore
        # Save only inputs: strides are also specialized if Inductor changes a saved tensor's layout
        autograd.patch(activation_memory_budget=0),  # type: ignore
    ):
        return _compiled(function)(*_uniform(args), **kwargs)


@cache
def _compiled(function: Callable[..., Any]) -> Callable[..., Any]:
    return torch.compile(function, dynamic=True)


def _uniform(value: Any) -> Any:
    """Gives all tensors in `value` a contiguous memory layout, without a storage offset.

    Different strides, a storage offset or a view's base tensor would trigger a recompilation.
    """
    if isinstance(value, dict):
        return {name: _uniform(item) for name, item in value.items()}
    if isinstance(value, tuple):
        return tuple(_uniform(item) for item in value)
    if not isinstance(value, Tensor):
        return value
    # contiguous() is not enough: it keeps the offset, and arbitrary strides on axes of length 1
    if value.storage_offset() or value.stride() != torch.empty(value.shape, device="meta").stride():
        value = value.clone(memory_format=torch.contiguous_format)
    return value if value.requires_grad and torch.is_grad_enabled() else value.detach()
