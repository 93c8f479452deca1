"""Find the parts of a network that no loss trains, and runs whose steps have no gradient."""

from collections.abc import Callable, Sequence
from fnmatch import fnmatchcase
from typing import Any

import torch
from torch import Tensor, nn

from .. import dist
from ..runtime.words import plural

STEPS = 5  # steps to wait before warning, as a single batch may lack the ground truth for a head
_COUNTED = 20  # warn if most of this many first steps have no gradient at all
_NO_LOSS = (
    "the losses are 0 or constant: set a weight above 0 in `loss`, and verify with `tools/data.py "
    "check` that the data has valid ground truth"
)


class UnusedHeads:
    """Warns about trainable parts whose gradient is zero in all of a run's first steps.

    Parts are the model's children, and deeper modules whose name ends with `head`. The check
    synchronizes with the device only until every part has had a gradient, usually in step one.

    Also warns of LoRA factors outside the graph, as in a layer whose weight is read directly.

    Also warns if most of the first steps have no gradient at all. Those steps are counted on the
    device, and the count is read once.

    optional: patterns of parts that may have no gradient for some steps.
    why_dropped: the reason and remedy to print if the trainer drops most batches, see `check`.
    """

    def __init__(
        self,
        model: nn.Module,
        say: Callable[[str], None],
        optional: Sequence[str] = (),
        why_dropped: str = "",
    ) -> None:
        self.say = say
        self._empty = _EmptySteps(model, say, why_dropped)
        self.steps = 0
        self.parts: dict[str, nn.Module] = {}
        self._adapters: dict[str, nn.Module] = {}
        for name, module in model.named_modules():
            is_part = name.endswith("head") or (name != "" and "." not in name)
            is_optional = any(fnmatchcase(f"{name}.", pattern) for pattern in optional)
            trains = any(parameter.requires_grad for parameter in module.parameters())
            if is_part and trains and not is_optional:
                self.parts[name] = module
            if name.endswith(".lora_B") and trains and not is_optional:
                self._adapters[name.removesuffix(".lora_B")] = module

    def check(self, finished: bool, dropped: Tensor | None = None) -> None:
        """Warns of parts or steps without a gradient. All ranks must call this after each step.

        finished: whether this is the run's last step, at which pending warnings are printed.
        dropped: a scalar tensor, the fraction of this rank's batches left out of the gradient.
        """
        self._empty.add(dropped)
        self._check_adapters()
        self._check_parts(finished)
        if finished or self._empty.count == _COUNTED:
            self._empty.judge()
            self._empty.close()

    def _check_adapters(self) -> None:
        """Runs in the first step. Parts without any gradient are left to `_check_parts`."""
        adapters, self._adapters = self._adapters, {}
        if not adapters:
            return
        unused = tuple(f"{name}." for name, part in self.parts.items() if not gradients(part))
        idle = [name for name, factor in adapters.items() if not gradients(factor)]
        idle = [name for name in idle if not f"{name}.".startswith(unused)]
        if idle:
            fault = (
                f"the LoRA factors of {plural(len(idle), 'layer')} do not train, such as {idle[0]}"
            )
            reason = "the network does not call that layer, or no loss depends on it"
            self.say(f"WARNING: {fault}: {reason}; leave it out of lora_layers")

    def _check_parts(self, finished: bool) -> None:
        if not self.parts:
            return
        self.steps += 1
        reached = [name for name, part in self.parts.items() if has_gradient(part)]
        for name in set().union(*dist.gather(reached)):
            del self.parts[name]
        # DistributedDataParallel fails in the next step for a part that is outside the graph
        detached = any(not gradients(part) for part in self.parts.values())
        if self.parts and (finished or detached or self.steps == STEPS):
            if not self._empty.judge():  # steps without any gradient would explain it already
                self.say(
                    f"WARNING: {', '.join(self.parts)} received no gradient so far: add a term to "
                    "`loss`, give it a weight above 0, or use data with ground truth for it. If it "
                    "has all that and trains from scratch, try another `seed`"
                )
            self.parts = {}


class _EmptySteps:
    """Counts the steps without any gradient, and the batches that were dropped."""

    def __init__(self, model: nn.Module, say: Callable[[str], None], why_dropped: str) -> None:
        self._model = model
        self._say = say
        self._why_dropped = why_dropped
        self._steps: list[Tensor] = []  # per step: (gradient L1 norm, fraction of dropped batches)
        self._is_open = True

    @property
    def count(self) -> int:
        return len(self._steps)

    def add(self, dropped: Tensor | None) -> None:
        if not self._is_open:
            return
        zero = torch.zeros((), device=next(self._model.parameters()).device)
        found = gradients(self._model)
        size = torch.stack(torch._foreach_norm(found, 1)).sum() if found else zero
        self._steps.append(
            torch.stack([size.float(), dropped if torch.is_tensor(dropped) else zero])
        )

    def judge(self) -> bool:
        """Warns and returns True if most steps or batches so far had no gradient.

        This synchronizes with the device.
        """
        if not self._steps:
            return False
        ranks = torch.tensor(dist.gather(torch.stack(self._steps).tolist()))
        sizes, dropped = ranks.unbind(-1)  # (ranks, steps)
        empty = int((sizes == 0).all(0).sum())
        share = float(dropped.mean())
        steps = f"the first {self.count} steps"
        if share > 0.5:
            fault = f"{share:.0%} of the batches in {steps} produced no gradient"
            self._say(f"WARNING: {fault} because {self._why_dropped}")
        elif 2 * empty > self.count:
            self._say(f"WARNING: {empty} of {steps} had no gradient because {_NO_LOSS}")
        else:
            return False
        self.close()
        return True

    def close(self) -> None:
        self._is_open = False
        self._steps = []


def gradients(part: nn.Module) -> list[Tensor]:
    """Returns the gradients of a module's parameters; with FSDP, this rank's shards of them."""
    found: list[Any] = [value.grad for value in part.parameters() if value.grad is not None]
    return [grad.to_local() if dist.is_split(grad) else grad for grad in found]


def has_gradient(part: nn.Module) -> bool:
    return any(bool(grad.any()) for grad in gradients(part))
