"""A network's parts: which were loaded from where, and which are new and have to train."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from itertools import accumulate
from typing import Any, Protocol
from weakref import WeakKeyDictionary

from torch import nn

from .lora import add_lora

NEW = "new"
WIDENED = "new input channels"  # the origin of a loaded tensor that has been padded with zeros
COPY = "new, copied from another module"
UNTRAINED = (NEW, WIDENED, COPY)
_FACTORS = "LoRA factors"
Rate = Callable[[int, float, int], float]  # of a step, a group's base rate, and its config entry


class _Checkpoint(Protocol):
    """What is read here of a `resume.saved.Saved`."""

    @property
    def about(self) -> dict[str, Any]: ...


@dataclass
class Origins:
    """sources: {name of a parameter or module, "" for all: where it was loaded from}; the others
    are new. trained_whole: new parameters that train although their surroundings are frozen.
    """

    sources: Mapping[str, object] = field(default_factory=dict)
    trained_whole: list[str] = field(default_factory=list)

    def of(self, name: str) -> str:
        paths = reversed(["", *accumulate(name.split("."), "{}.{}".format)])  # a.b.c, a.b, a, ""
        return str(next((self.sources[path] for path in paths if path in self.sources), NEW))


# Not an attribute of the model, which may be pickled, or a user's own class
_origins: WeakKeyDictionary[nn.Module, Origins] = WeakKeyDictionary()


def origins_of(model: nn.Module) -> Origins:
    """The record that the code which loads a model's weights fills in."""
    return _origins.setdefault(model, Origins())


def new_parameters(model: nn.Module, saved: _Checkpoint | None) -> list[str]:
    """The trainable parameters that the initial weights lack; none if nothing was loaded. For a
    resumed run, those that it has passed to `train_whole`.
    """
    if saved:
        return saved.about.get("trained_whole", [])
    origins = origins_of(model)
    names = [name for name, weight in model.named_parameters() if weight.requires_grad]
    return [name for name in names if origins.sources and origins.of(name) in UNTRAINED]


def train_whole(model: nn.Module, names: Sequence[str]) -> None:
    """Unfreeze new parameters. Checkpoints list them, for resuming and for `--lora_only`."""
    origins = origins_of(model)
    origins.trained_whole = sorted({*origins.trained_whole, *names})
    for name in names:
        model.get_parameter(name).requires_grad_(True)


def start_lora(
    model: nn.Module,
    cfg: Any,
    saved: _Checkpoint | None,
    warn: Callable[[str], None],
    unused: Sequence[nn.Module] = (),
    batch_statistics: bool = False,
) -> None:
    """`add_lora` by a config. New parameters have nothing to adapt, so they train in full."""
    new = new_parameters(model, saved)
    _, *warnings = add_lora(model, cfg.lora, cfg.lora_layers, unused, batch_statistics).splitlines()
    train_whole(model, new)
    for line in warnings:
        warn(line)


@dataclass(frozen=True)
class Parts:
    """How the log's table divides a network.

    titles: {title: patterns for the start of its parameters' names}; the first match counts, and
    other parameters go by their top-level module. rate: for a schedule that may not peak at the
    base rate. others: networks beside the model, by title.
    """

    titles: Mapping[str, Sequence[str]] = field(default_factory=dict)
    rate: Rate | None = None
    others: Mapping[str, nn.Module] = field(default_factory=dict)

    def title_of(self, name: str) -> str:
        for title, patterns in {_FACTORS: ["*.lora_[AB]."], **self.titles}.items():
            if any(fnmatchcase(name, f"{pattern}*") for pattern in patterns):
                return title
        return name.partition(".")[0]
