"""What every checkpoint records about its run. decision.py compares a command with it."""

import json
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from .. import config, dist
from ..weights import matches

FORMAT = 10  # of checkpoints; common/checkpoint.py says what the earlier ones lack
# Options of all five trainers that do not change the trained weights
FREE = ("val", "validate_every", "patience", "vis_every", "keep_last", "keep_every", "max_bad_*")
FREE += ("timeout", "remote_cache*", "data.check", "compile", "checkpointing", *config.NO_SETTINGS)
FREE += ("init_section",)  # it only selects other options
LENGTH = ("steps", "epochs")


@dataclass(frozen=True)
class OptionKinds:
    """What a train.py says about its own options."""

    free: Sequence[str] = ()  # further ones that do not change the trained weights
    weights: Sequence[str] = ()  # those beside `init` that choose the weights of a new run
    locate: Callable[[str], str | Path] = str  # what a short name such as `base` stands for


@dataclass(frozen=True)
class Command:
    """A command line as it was given, before weights and data have completed its options."""

    checkpoint: str
    options: dict[str, Any]  # the training options that are not the default, and the length
    given: frozenset[str]  # their keys, and all that were typed
    samples_a_step: int


@dataclass
class Record:
    """A run as of one of its checkpoints. None: not known, as an earlier version began the run."""

    # Which run it is, and what it started from
    name: str = ""  # a digest of its first command and weights
    checkpoint: str = "latest"  # the last starting point that a command has named
    command: dict[str, Any] | None = None  # that command's `Command.options`
    weights: dict[str, list] = field(default_factory=dict)  # {option: [its value, a digest]}
    went_back_to: int | None = None  # a step whose checkpoint `keep_last` leaves alone

    # What it trains
    options: dict[str, Any] = field(default_factory=dict)  # see `training_options`
    length: int | None = None  # steps of the schedule
    steps_per_epoch: int | None = None  # where epochs are passes over the data
    samples: int | None = None  # size of the training set
    samples_a_step: int | None = None  # the total batch size, as asked for
    stride: int | None = None  # and as reached, which depends on the number of GPUs
    shift: int = 0  # step n reads the samples from (n + shift) * stride on
    scored_on: str = ""  # unused; format 3 has it

    # How later commands have changed it
    replaced: dict[str, Any] = field(default_factory=dict)  # the first values of changed options
    changed_at: int | None = None  # the last step at which a command has begun or extended it

    # How a user's data set class is read. "varied": with new random choices for each sample;
    # "fixed": with the same ones for an item; "0.10": also without `valid_mask` and the like
    class_mode: str = "0.10"
    stores_settings: bool = (
        True  # with its weights; not if it began up to 0.9, see options/settings.py
    )
    # Outputs that each sample trains only as far as its labels go: see
    # moge/training/preserve.py and lbm/training/visibility.py
    protected: list[str] = field(default_factory=list)
    first_format: int = 6  # of the run's first checkpoint; 6 also stands for all earlier ones
    init_section: str | None = None  # of its config files, see options/presets.py
    has_config: bool | None = None  # whether it began with a config file
    # {keep_last or keep_every: [its value, and that of the config files if they had one]}
    retention: dict[str, list] = field(default_factory=dict)


def training_options(cfg: dict, free: Sequence[str] = ()) -> dict[str, Any]:
    """{dotted key: plain value} of the options that change the trained weights."""
    options = config.flatten(json.loads(json.dumps(cfg)), lists=True)
    return {key: value for key, value in options.items() if not matches(key, [*FREE, *free])}


def command_of(cfg: config.Config, free: Sequence[str] = ()) -> Command:
    options = training_options(cfg, free)
    defaults = config.flatten(getattr(cfg, "defaults", {}), lists=True)
    changed = {key for key, value in options.items() if value != defaults.get(key, config.MISSING)}
    typed = {key for key in options if _is_typed(cfg, key)}
    chosen = {key: value for key, value in options.items() if key in changed or key in LENGTH}
    samples = cfg.get("batch_size", 1) * cfg.get("accumulation", 1) * dist.world_size()
    checkpoint = str(cfg.get("checkpoint") or "none")
    samples = cfg.get("total_batch_size") or samples
    return Command(checkpoint, chosen, frozenset(changed | typed), samples)


def _is_typed(cfg: config.Config, key: str) -> bool:
    section, _, name = key.rpartition(".")
    return name in getattr(config.find(cfg, section) if section else cfg, "typed", ())


def record_in_folder(workspace: Path, step: int, training: dict) -> Record:
    """The record of a checkpoint that has none, from what its run's folder holds. training: the
    checkpoint's optimizer part.
    """
    path = config_at(workspace, step)
    stored = config.read(path) if path.exists() else {}
    record = Record()
    record.options = training_options(stored)
    ranks = len(training.get("window", ()))  # it has an entry for each
    if ranks and "batch_size" in stored and "accumulation" in stored:
        record.samples_a_step = stored["batch_size"] * stored["accumulation"] * ranks
        record.stride = record.samples_a_step
    record.steps_per_epoch = _logged_epoch(workspace)
    return record


def _logged_epoch(workspace: Path) -> int | None:
    """The steps of an epoch, by the last step that the log announces; None if it does not tell."""
    try:
        stored = config.read(workspace / "config.yaml")
        text = (workspace / "log.txt").read_text(encoding="utf-8", errors="replace")
    except (OSError, ValueError):
        return None
    announced = re.findall(r" steps \d+ to (\d+), each of", text)
    if not announced or stored.get("steps") or not stored.get("epochs"):
        return None
    last_step = int(announced[-1])
    steps, rest = divmod(last_step, stored["epochs"])
    return None if rest or last_step == stored.get("max_steps") else steps


def config_at(workspace: Path, step: int) -> Path:
    """The file with the options that a step was made with."""
    until = {int(path.stem.rpartition("_")[2]): path for path in earlier_configs(workspace)}
    later = [last for last in until if last >= step]
    return until[min(later)] if later else workspace / "config.yaml"


def earlier_configs(workspace: Path) -> list[Path]:
    """The files config_until_STEP.yaml, which a run leaves when its options change."""
    paths = workspace.glob("config_until_*.yaml")
    return [path for path in paths if path.stem.rpartition("_")[2].isdigit()]


# ------------------------------------------------------------------------------ released names

from ..commands import began_with  # noqa: F401 - in compat/
