"""Helpers that translate the shared options (--data, --lr, ...) to a trainer's own config keys.

Each trainer's command_line.py calls them once, while parsing. A run therefore stores the same
config whether the user gave the shared option or the trainer's key.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from torch import nn

from . import config
from .config import Config, Given
from .files import storage
from .files.storage import is_class
from .runtime import shell
from .weights import matches

Idle = tuple[str, str]  # (space-separated option patterns, why these options have no effect)


def put(cfg: Config, option: Given, key: str, value: Any) -> None:
    """Sets `key` for the shared `option`, unless a later file or argument has set `key`."""
    if not is_overridden(cfg, option, key):
        config.assign(cfg, key, value, cfg.free_sections, option.typed)


def is_overridden(cfg: Config, option: Given, key: str) -> bool:
    """Whether `key`, or a section that contains it, was set after the option."""
    later = cfg.given[cfg.given.index(option) + 1 :]
    return any(f"{key}.".startswith(f"{it.key}.") for it in later)


def put_default(cfg: Config, option: Given, key: str, value: Any) -> None:
    """Sets `key` to a value that `option` only implies, unless the user overrides it.

    A later config file can override the value. So can the command line, even before `option`.
    """
    if not is_typed(cfg, key):
        put(cfg, option, key, value)


def is_typed(cfg: Config, key: str) -> bool:
    """Whether the command line sets `key`, or a section that contains it."""
    return any(it.typed and f"{key}.".startswith(f"{it.key}.") for it in cfg.given)


# ------------------------------------------------------------------------------ data


def path_of(option: Given) -> str:
    if not isinstance(option.value, str):
        raise ValueError(f"'{option.name}' needs a folder or FILE.py:NAME, not {option.value}")
    return option.value


def inside(root: str, name: str) -> str | None:
    """Returns the path of `name` in the (possibly packed) data set `root`, or None if absent."""
    if is_class(root):
        return None
    try:
        path = storage.open_root(root) / name
    except FileNotFoundError:  # no data set at this URL; the data set reader reports that later
        return None
    exists = storage.is_dir(path) or storage.is_file(path)
    return f"{root.rstrip('/')}/{name}" if exists else None


def beside(path: str, name: str) -> str:
    """Replaces the last component of `path`. Unlike `Path.with_name`, this keeps s3:// intact."""
    return path[: path.rindex(Path(path).name)] + name


def refuse_mixture(option: Given, count: int, keys: Sequence[str]) -> None:
    """Raises ValueError if the config mixes several data sets (`count` > 1).

    keys: the config keys that the error message suggests instead of `option`.
    """
    if count > 1:
        fault = f"'{option.name}' sets a single data set, but the config mixes {count}"
        more = " and so on" if len(keys) > 3 else ""
        raise ValueError(f"{fault}: set {', '.join(keys[:3])}{more}")


def only_entry(cfg: Config, option: Given, new: dict[str, Any]) -> str:
    """Returns the config key of the data set that `option` (`data.root` or `val.root`) sets.

    An example is "data.datasets.0". Raises ValueError if the config mixes several data sets.
    new: the entry to create if `data.datasets` or `val.datasets` has none in use.
    """
    section = option.key.partition(".")[0]
    used = _entries_in_use(cfg, section)
    count = max(len(used), len(_entries_in_use(cfg, "data")))
    keys = [f"{key}.path" for key in used] or [f"'{section}.datasets=[{{path: PATH}}]'"]
    refuse_mixture(option, count, keys)
    if not used:
        cfg[section].datasets = [Config(new)]
    return used[0] if used else f"{section}.datasets.0"


def _entries_in_use(cfg: Config, section: str) -> list[str]:
    entries = enumerate(cfg[section].datasets or [])
    return [f"{section}.datasets.{i}" for i, entry in entries if entry.get("weight") != 0]


def follows_data(cfg: Config, data: Given, former: str | None) -> bool:
    """Whether to derive `val.datasets` from `data.root`: true if the user chose no validation set.

    former: the validation path that belonged to the training set before `data.root` replaced it.
    """
    key = "val.datasets.0.path"
    if cfg.last_given("val.root") or is_typed(cfg, key) or is_overridden(cfg, data, key):
        return False
    return [entry.get("path") for entry in cfg.val.datasets or []] in ([], [None], [former])


# ------------------------------------------------------------------------------ optimization


def number_of(option: Given) -> float:
    value = config.fit(option.value, 0.0, option.name)
    if not isinstance(value, float) or not 0 <= value < math.inf:
        raise ValueError(f"'{option.name}' must be a number >= 0, not {option.value}")
    return value


def check_steps(cfg: Config) -> None:
    """Checks the type and range of `steps`, for trainers in which it defaults to null."""
    cfg.steps = config.fit(cfg.steps, 1, "steps")
    if isinstance(cfg.steps, int) and cfg.steps < 1:
        raise ValueError(f"steps must be at least 1, not {cfg.steps}")


def check_loss_rows(cfg: Config) -> None:
    """Raises ValueError if an entry of `loss` is a single value instead of a section of loss terms.

    For trainers whose `loss` has one section per label type. Only the others take loss.NAME=WEIGHT.
    """
    for label, row in cfg.loss.items():
        if row is not None and not isinstance(row, dict | list):
            remedy = "weights are set as loss.LABEL_TYPE.TERM.weight, see `--help all`"
            raise ValueError(f"'loss.{label}' must be a section of loss terms, not {row}: {remedy}")


def inherited(cfg: Config, keys: Sequence[str]) -> list[str]:
    """Returns `data.KEY` for each of `keys` that some `data.datasets` entry does not override."""
    entries = [entry for entry in cfg.data.datasets or [] if isinstance(entry, dict)]
    return [f"data.{key}" for entry in entries for key in keys if key not in entry]


def groups_naming(cfg: Config, words: Sequence[str]) -> list[int]:
    """Returns the indices of the groups in `optimizer.params` that match `words`.

    A group matches if each of its `include` patterns contains one of `words`.
    """
    found = []
    for number, group in enumerate(cfg.optimizer.params):
        patterns = (group.get("params") or {}).get("include", ["*"])
        if all(any(word in pattern for word in words) for pattern in patterns):
            found.append(number)
    return found


def add_group(cfg: Config, patterns: Sequence[str]) -> int:
    """Moves the parameters that match `patterns` to a new, last optimizer group.

    The new group copies the options of the first group. Returns the new group's index.
    """
    groups = cfg.optimizer.params
    for group in groups:
        group.params = group.get("params") or Config()
        group.params.exclude = [*group.params.get("exclude", []), *patterns]
    groups.append(Config(groups[0] | {"params": {"include": list(patterns)}}))
    return len(groups) - 1


# ------------------------------------------------------------------------------ warnings


def warn_if_frozen(cfg: Config, encoder: nn.Module, warn: Callable[[str], None]) -> None:
    """Warns if the command line sets `encoder_lr` although the whole encoder is frozen."""
    option = cfg.last_given("encoder_lr")
    trains = any(parameter.requires_grad for parameter in encoder.parameters())
    if option and option.typed and option.value and not trains:
        needs = ["freeze_encoder=false"]
        if cfg.lora:
            needs.append("lora=null")
        if cfg.get("conf_freeze") and cfg.model.train_conf:
            needs.append("conf_freeze=false")
        fault = "encoder_lr has no effect because the encoder is frozen"
        warn(f"WARNING: {fault}: to train it, pass {' '.join(needs)}")


def warn_of_idle(cfg: Config, idle: Iterable[Idle], warn: Callable[[str], None]) -> None:
    """Warns about command-line options that have no effect because of another option.

    idle: this trainer's (option patterns, reason) pairs, in addition to those of all trainers.
    """
    typed = {it.key: it.value for it in cfg.given if it.typed}
    before = {key: config.find(cfg.defaults, key) for key in typed}
    before |= {it.key: it.value for it in cfg.given if not it.typed}
    changed = [key for key in typed if typed[key] != before[key]]
    for patterns, reason in [*_idle_in_all(cfg), *idle]:
        if keys := [key for key in changed if matches(key, patterns.split())]:
            verb = "has" if len(keys) == 1 else "have"
            warn(f"WARNING: {', '.join(keys)} {verb} no effect because {reason}")


def idle_entries(cfg: Config) -> Iterator[Idle]:
    """Yields (`path` option, why it has no effect) for each training set with sampling weight 0.

    The sampling weights must already have been checked.
    """
    for number, entry in enumerate(cfg.data.datasets or []):
        weight = entry.get("weight")
        if weight not in (None, "pairs") and not float(weight):
            yield f"data.datasets.{number}.path", f"data.datasets.{number}.weight is 0"


def _idle_in_all(cfg: Config) -> Iterator[Idle]:
    if not cfg.get("ema"):
        yield "ema_*", "ema is off"
    if not cfg.lora:
        yield "lora_layers", "lora is not set"
    if not cfg.data.replay:
        yield "data.replay_from", "data.replay is 0"


def preset_lines(cfg: Config) -> Iterator[str]:
    """Yields a log line that names the config preset in use, if the config files have presets."""
    section = cfg.get("init_section", "auto")
    if section == "none":
        yield "config preset: none (using the defaults for published weights)"
    elif section != "auto":
        yield f"config preset: {section} (for init={cfg.init})"


def kept_lines(cfg: Config) -> Iterator[str]:
    """Yields a log line with the options that a resumed run keeps although own.yaml has changed."""
    if kept := [key for key in cfg.kept if not is_typed(cfg, key)]:
        reason = "own.yaml has changed since the run started; only the command line overrides"
        yield f"config: the run keeps its {', '.join(kept)}: {reason} these"


def warnings_of(cfg: Config) -> Iterator[str]:
    """Yields warnings about options that probably do not do what the user expects."""
    epochs = cfg.last_given("epochs")
    if epochs and cfg.get("steps") and (epochs.typed or _is_after_steps(cfg, epochs)):
        remedy = "set steps=null to count in epochs"
        yield f"WARNING: epochs has no effect because steps is {cfg.steps}: {remedy}"
    workspace = cfg.last_given("workspace")
    if workspace and workspace.file and workspace.file.name == "config.yaml":
        folder = workspace.file.parent
        if (folder / "checkpoint").is_dir() and folder.resolve() != Path(cfg.workspace).resolve():
            fault = f"{workspace.file} specifies a different workspace, {cfg.workspace}"
            remedy = f"add {shell.command('--workspace', folder)}"
            yield f"WARNING: {fault}: to resume the run in {folder}, {remedy}"


def _is_after_steps(cfg: Config, epochs: Given) -> bool:
    """Whether `epochs` was set after `steps`, by a config file that does not set `steps`."""
    sets_both = any(it.key == "steps" and it.file == epochs.file for it in cfg.given)
    return not sets_both and not is_overridden(cfg, epochs, "steps")


# ------------------------------------------------------------------------------ released names


def section_lines(cfg: Config) -> Iterator[str]:
    yield from preset_lines(cfg)
    yield from kept_lines(cfg)
