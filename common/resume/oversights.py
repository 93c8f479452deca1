"""Warnings for edited training loops: state that is trained but not saved, or vice versa."""

import threading
from collections.abc import Callable, Iterator, Mapping
from typing import Any
from weakref import WeakSet

from torch import nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from ..runtime import scope

_REMEDY = "put it into state.extra before run.restore"


class Oversights:
    """Warns, once each, about state that an edited training loop does not save, resume or train.

    It reads no tensor values, so it never synchronizes with the GPU.
    """

    def __init__(self, say: Callable[[str], None]) -> None:
        self.restored: set[str] | None = None  # the names in `extra` when the run was restored
        self._say = say
        self._steps = 0
        self._told: set[str] = set()
        self._stepped: WeakSet[Optimizer] = WeakSet()  # includes optimizers outside the TrainState
        self._thread = threading.current_thread()
        if scope.current():
            scope.on_exit(register_optimizer_step_post_hook(self._note_step).remove)

    def _note_step(self, optimizer: Optimizer, *_: Any) -> None:
        if threading.current_thread() is self._thread:
            self._stepped.add(optimizer)

    def warn(self, fault: str) -> None:
        if fault not in self._told:
            self._told.add(fault)
            self._say(f"WARNING: {fault}")

    def check(self, model: nn.Module, optimizer: Optimizer, extra: Mapping[str, Any]) -> None:
        """Runs the checks. Call this after the backward pass.

        After the first 100 calls, only every 25th is checked, because a check takes 2 ms in lbm.
        """
        self._steps += 1
        if self._steps > 100 and self._steps % 25:
            return
        for fault in self._faults(model, optimizer, extra):
            self.warn(fault)

    def _faults(
        self, model: nn.Module, optimizer: Optimizer, extra: Mapping[str, Any]
    ) -> Iterator[str]:
        for name in extra:
            if self.restored is not None and name not in self.restored:
                yield f"state.extra[{name!r}] is saved, but not resumed: add it before run.restore"

        saved_optimizers = [optimizer, *(it for it in extra.values() if isinstance(it, Optimizer))]
        optimizers = {*saved_optimizers, *self._stepped}
        scheduled = [getattr(part, "optimizer", None) for part in extra.values()]
        trained = set()
        for each in optimizers:
            kind = type(each).__name__
            if each not in saved_optimizers:
                yield f"the state of a second optimizer ({kind}) is not saved: {_REMEDY}"
            if "initial_lr" in each.param_groups[0] and each not in scheduled:
                yield f"the scheduler of an optimizer ({kind}) is not saved: {_REMEDY}"
            trained.update(value for group in each.param_groups for value in group["params"])

        modules = {"model": model}
        for name, part in extra.items():
            if isinstance(part, nn.Module):
                modules[f"state.extra[{name!r}]"] = part
        saved = set()
        for name, module in modules.items():
            parameters = dict(module.named_parameters())
            saved.update(parameters.values())
            left_out = [key for key, value in parameters.items() if value not in trained]
            if idle := [key for key in left_out if parameters[key].grad is not None]:
                fault = f"parameters of {name}, such as {idle[0]}, have a gradient but no optimizer"
                yield f"{fault}, so they do not train: see docs/changing.md, Editing the loop"
        if any(value.requires_grad for value in trained - saved):
            fault = "an optimizer trains parameters outside the model, which are not saved"
            yield f"{fault}: give them a module, and {_REMEDY}"
