"""Find the parts of a network that no loss trains."""

from collections.abc import Callable, Sequence
from fnmatch import fnmatchcase
from typing import Any

from torch import Tensor, nn

from . import dist

STEPS = 5  # a single batch may lack the ground truth for a head


class UnusedHeads:
    """Names the trainable parts whose gradient is zero in each of a run's first steps: children of
    the model, and deeper modules whose name ends with `head`. The host waits for the device only
    until every part has had a gradient, usually in the first step.

    optional: patterns of parts that may go without a gradient for some steps.
    """

    def __init__(
        self, model: nn.Module, say: Callable[[str], None], optional: Sequence[str] = ()
    ) -> None:
        self.say = say
        self.steps = 0
        self.parts: dict[str, nn.Module] = {}
        for name, module in model.named_modules():
            is_part = name.endswith("head") or (name != "" and "." not in name)
            is_optional = any(fnmatchcase(f"{name}.", pattern) for pattern in optional)
            trains = any(parameter.requires_grad for parameter in module.parameters())
            if is_part and trains and not is_optional:
                self.parts[name] = module

    def check(self, finished: bool) -> None:
        """Look at the gradients of the step just made. All ranks call it."""
        if not self.parts:
            return
        self.steps += 1
        reached = [name for name, part in self.parts.items() if has_gradient(part)]
        for name in set().union(*dist.gather(reached)):
            del self.parts[name]
        # DistributedDataParallel fails in the next step for a part that is outside the graph
        detached = any(not gradients(part) for part in self.parts.values())
        if self.parts and (finished or detached or self.steps == STEPS):
            self.say(
                f"WARNING: no loss has trained {', '.join(self.parts)} so far: add a term to"
                " `loss`, give it a weight above 0, or use data with ground truth for it"
            )
            self.parts = {}


def gradients(part: nn.Module) -> list[Tensor]:
    """Those of a module's parameters; of split ones this rank's share."""
    found: list[Any] = [value.grad for value in part.parameters() if value.grad is not None]
    return [grad.to_local() if dist.is_split(grad) else grad for grad in found]


def has_gradient(part: nn.Module) -> bool:
    return any(bool(grad.any()) for grad in gradients(part))
