"""Tracks where each parameter of a network was loaded from, and which are new and need training."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from itertools import accumulate
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from torch import Tensor, nn
from torch.optim import Optimizer

from .lora import add_lora, unmatched
from .scores import aligned
from .weights import matches, uncompiled

if TYPE_CHECKING:  # inference needs no log
    from .log import Logger

NEW = "new"
WIDENED = "new input channels"  # the origin of a loaded tensor that has been padded with zeros
COPY = "new, copied from another module"
UNTRAINED = (NEW, WIDENED, COPY)
_FACTORS = "LoRA factors"


@dataclass
class Origins:
    """Records where a model's parameters come from.

    sources: {parameter or module name, or "" for the whole model: where it was loaded from}.
    Parameters that no entry covers are new.
    trained_whole: new parameters that train in full although the layers around them are frozen.
    """

    sources: Mapping[str, object] = field(default_factory=dict)
    trained_whole: list[str] = field(default_factory=list)

    def of(self, name: str) -> str:
        parts = uncompiled(name).split(".")  # a part may have been compiled since it was loaded
        paths = [name, *reversed(["", *accumulate(parts, "{}.{}".format)])]  # a.b.c, a.b, a, ""
        return str(next((self.sources[path] for path in paths if path in self.sources), NEW))


# Stored outside the model, because the model may be pickled or be a user's own class
_origins: WeakKeyDictionary[nn.Module, Origins] = WeakKeyDictionary()


def origins_of(model: nn.Module) -> Origins:
    """Returns the `Origins` of `model`, which the weight-loading code fills in."""
    return _origins.setdefault(model, Origins())


def fitting(model: nn.Module, weights: dict[str, Tensor], origin: object) -> dict[str, object]:
    """Returns {name: `origin`} for each parameter that `weights` contains with the right shape.

    origin: where `weights` were loaded from.
    """
    shapes = {name: value.shape for name, value in weights.items()}
    own = {uncompiled(name): value.shape for name, value in model.named_parameters()}
    return {name: origin for name in own if shapes.get(name) == own[name]}


def new_parameters(model: nn.Module, saved: dict[str, Any]) -> list[str]:
    """Returns the trainable parameters that the initial weights lack; [] if nothing was loaded.

    For a resumed run (`saved`), returns the list of new parameters stored in its checkpoint.
    """
    if saved:
        return saved["about"].get("trained_whole", [])
    origins = origins_of(model)
    names = [name for name, weight in model.named_parameters() if weight.requires_grad]
    return [uncompiled(it) for it in names if origins.sources and origins.of(it) in UNTRAINED]


def train_whole(model: nn.Module, names: Sequence[str]) -> None:
    """Unfreezes the newly added parameters `names`, so that they train in full.

    Their names are stored in checkpoints, for resuming and for `--lora_only`.
    """
    origins = origins_of(model)
    origins.trained_whole = sorted({*origins.trained_whole, *names})
    for name in names:
        model.get_parameter(name).requires_grad_(True)


def start_lora(
    model: nn.Module,
    cfg: Any,
    saved: dict[str, Any],
    unused: Sequence[nn.Module] = (),
    batch_statistics: bool = False,
) -> None:
    """Freezes `model` and adds LoRA factors of rank `cfg.lora` to the layers `cfg.lora_layers`.

    Parameters that the initial weights lack stay trainable.
    """
    if not saved and (idle := unmatched(model, cfg.lora_layers)):  # a resume cannot change them
        raise ValueError(f"lora_layers: no linear layer's name matches {', '.join(idle)}")
    new = new_parameters(model, saved)
    add_lora(model, cfg.lora, cfg.lora_layers, unused, batch_statistics)
    train_whole(model, new)


@dataclass(frozen=True)
class Parts:
    """Groups a network's parameters into the rows of the parameter table in the log.

    titles: {title: patterns for parameter name prefixes}. The first match wins, and unmatched
    parameters are grouped by their top-level module.
    others: {title: network} for the networks other than the model.
    """

    titles: Mapping[str, Sequence[str]] = field(default_factory=dict)
    others: Mapping[str, nn.Module] = field(default_factory=dict)
    unused: Sequence[str] = ()  # see _UNUSED

    def title_of(self, name: str) -> str:
        for title, patterns in {_FACTORS: ["*.lora_[AB]."], **self.titles}.items():
            if any(fnmatchcase(name, f"{pattern}*") for pattern in patterns):
                return title
        return name.partition(".")[0]


# ------------------------------------------------------------------------------ parameter table

# Frozen parameters with these names affect no output. Most only exist so that published files load
_UNUSED = ("*.lora_[AB]", "*.mask_token")


def log_parameters(
    model: nn.Module, optimizers: Sequence[Optimizer], parts: Parts, log: "Logger"
) -> None:
    """Writes the table to log.txt, and the number of trained parameters to the screen.

    A part gets several rows if it has several learning rates or sources of initial weights.
    """
    rates: dict[Tensor, str] = {}
    for group in (group for optimizer in optimizers for group in optimizer.param_groups):
        trained = [weight for weight in group["params"] if weight.requires_grad]
        rates |= dict.fromkeys(trained, f"{group['lr']:.3g}")

    counts = Counter[tuple[str, str, str]]()
    for title, network in {"": model, **parts.others}.items():
        origins = origins_of(network)
        for name, weight in network.named_parameters():
            if weight not in rates and matches(name, [*_UNUSED, *parts.unused]):
                continue
            row = title or parts.title_of(name), origins.of(name), rates.get(weight, "frozen")
            counts[row] += weight.numel()

    rows = [["part", "parameters", "learning rate", "weights"]]
    titles = [*parts.titles, *(title for title, _, _ in counts)]
    idle = []
    for title, origin, rate in sorted(counts, key=lambda row: titles.index(row[0])):
        is_new = origin in UNTRAINED
        source = origin if is_new else f"loaded from {origin}"
        rows.append([title, f"{counts[title, origin, rate]:,}", rate, source])
        if is_new and rate in ("frozen", "0"):
            idle.append(title)
    table = aligned([row[:-1] for row in rows])
    for line, row in zip(table, rows, strict=True):
        log.detail(f"{line}  {row[-1]}")
    count = sum(weight.numel() for weight in rates)
    size = f"{count / 1e6:.2f}M" if count >= 100_000 else f"{count:,}"
    log.text(f"Model: {size} trainable parameters")
    if idle:
        fault = f"newly initialised weights are frozen in: {', '.join(dict.fromkeys(idle))}"
        log.text(f"WARNING: {fault}. Unfreeze them, or start from weights that include them")
