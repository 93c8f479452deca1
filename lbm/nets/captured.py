"""A training's forward and backward pass as CUDA graphs, for the option `cuda_graphs`.

A clip takes about 28,000 short kernels, so a fast GPU waits for Python to launch them. CUDA graphs
record each pass once, and replay it in a single launch.

A graph has built in one kind of input, one state of the network, and one set of activations. Any
other call runs without it. What a graph could not repeat is refused.
"""

import random
import weakref
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, NoReturn

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map_only

_PLAIN = (bool, int, float, str, type(None))  # the types of a module's settings


class CapturedForward:
    """Takes the place of a model's `forward`. Make it after setting the modes, and before DDP.

    samples: inputs like those of every step. dtype: that of autocast.
    """

    def __init__(
        self, model: nn.Module, samples: tuple[Tensor, ...], dtype: torch.dtype | None
    ) -> None:
        if any(map(_count_hooks, model.modules())):
            _refuse("the network has hooks, which a graph would not call")
        self.model = model
        self.eager = model.forward
        self.dtype = dtype
        self.forms = list(map(_form_of, samples))
        self.reached: list[set[int]] = []  # for each output, the ids of the weights it depends on
        self.pending: Callable[[], Any] = lambda: None  # the replay that awaits its backward pass
        statistics = [buffer.clone() for buffer in model.buffers()]
        model.forward = self._record
        try:
            torch.cuda.make_graphed_callables(model, samples, allow_unused_input=True)
            self.replay = model.forward
        except RuntimeError as error:  # such as that of `.item()`
            _refuse(f"the network cannot be recorded ({str(error).splitlines()[0]})")
        finally:
            model.forward = self.eager
        for buffer, before in zip(model.buffers(), statistics, strict=True):
            buffer.copy_(before)  # undoes the samples' effect on the batch statistics
        self.state = _state_of(model)

    def __reduce__(self) -> tuple:  # a copy of the model runs its own weights, without graphs
        return partial, (type(self.model).forward, self.model)

    def _record(self, *samples: Tensor) -> Any:
        """One of the passes that PyTorch warms up with or records."""
        state = _state_of(self.model)
        generators = _host_generators()
        # Only the forward pass enters autocast: the backward one would lose its float32 parts there
        with torch.autocast("cuda", self.dtype, enabled=self.dtype is not None):
            out = self.eager(*samples)
        if not self.reached:  # the first pass may compile, and fill caches
            self.reached = list(map(_weights_behind, tree_leaves(out)))
        elif generators != _host_generators():
            _refuse("the network draws random numbers on the CPU, which a graph would not repeat")
        elif state != _state_of(self.model):
            _refuse("`forward` changes attributes of the network, which a graph would not repeat")
        return out

    def __call__(self, *inputs: Any, **named: Any) -> Any:
        if named or not self._can_replay(inputs):
            return self.eager(*inputs, **named)
        out = self.replay(*inputs)
        node = next(it.grad_fn for it in tree_leaves(out) if it.requires_grad)
        weights = [id(getattr(it, "variable", None)) for it, _ in node.next_functions]
        node.register_hook(partial(self._after_backward, weakref.ref(node), weights))
        self.pending = weakref.ref(node)
        return tree_map_only(Tensor, Tensor.clone, out)  # the next replay overwrites them

    def _can_replay(self, inputs: tuple) -> bool:
        dtype = torch.get_autocast_dtype("cuda") if torch.is_autocast_enabled("cuda") else None
        if self.pending() or not torch.is_grad_enabled() or dtype != self.dtype:
            return False
        return list(map(_form_of, inputs)) == self.forms and _state_of(self.model) == self.state

    def _after_backward(
        self, node: Callable[[], Any], weights: list[int], gradients: tuple, of_outputs: tuple
    ) -> tuple:
        """Copies the gradients, which the next replay overwrites. As without graphs, a weight that
        no loss depends on gets none: with zeros, it would decay.
        """
        if node() is not self.pending():
            _refuse("a graph allows only one backward pass for each forward pass")
        self.pending = lambda: None
        reached = set()
        for behind, gradient in zip(self.reached, of_outputs, strict=True):
            if gradient is not None:
                reached |= behind
        copies = []
        for weight, gradient in zip(weights, gradients, strict=True):
            copies.append(gradient.clone() if gradient is not None and weight in reached else None)
        return tuple(copies)


def _refuse(fault: str) -> NoReturn:
    raise ValueError(f"{fault}: pass --cuda_graphs false") from None


def _form_of(value: Any) -> tuple | None:
    if not isinstance(value, Tensor):
        return None
    return value.shape, value.dtype, value.device, value.requires_grad


def _count_hooks(part: nn.Module) -> int:
    every = torch.nn.modules.module
    forward = [*part._forward_pre_hooks, *part._forward_hooks]
    backward = [*part._backward_pre_hooks, *part._backward_hooks]
    shared = [*every._global_forward_pre_hooks, *every._global_forward_hooks]
    return len(forward + backward + shared)


def _state_of(model: nn.Module) -> list:
    """What a graph has built in: the modules, with their modes, settings, hooks and tensors."""
    state: list = []
    for part in model.modules():
        state.append(id(part))
        if part is not model:  # its own hooks run outside `forward`
            state += [_count_hooks(part), id(vars(part).get("forward"))]
        for weight in (*part._parameters.values(), *part._buffers.values()):
            if weight is not None:
                state += [weight.data_ptr(), weight.requires_grad]
        state += _settings(vars(part).values())
    return state


def _settings(values: Iterable) -> list:
    found = []
    for value in values:
        if isinstance(value, Tensor):
            found.append(id(value))
        elif isinstance(value, list | tuple):
            found += _settings(value)
        elif isinstance(value, _PLAIN):
            found.append(value)
    return found


def _host_generators() -> tuple:
    _, keys, *rest = np.random.get_state()  # noqa: NPY002
    return random.getstate(), keys.tobytes(), rest, torch.get_rng_state().tolist()  # type: ignore


def _weights_behind(output: Tensor) -> set[int]:
    """The ids of the parameters that get a gradient from `output`."""
    seen = set()
    waiting: list[Any] = [output.grad_fn]
    while waiting:
        node = waiting.pop()
        if node is not None and node not in seen:
            seen.add(node)
            waiting += [it for it, _ in node.next_functions]
    return {id(node.variable) for node in seen if hasattr(node, "variable")}
