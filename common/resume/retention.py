"""`keep_last` and `keep_every` of a resumed run. Omitting them must never delete checkpoints."""

import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from .. import config
from ..runtime.errors import ROOT
from .record import Record

_KEYS = ("keep_last", "keep_every")


def of_run(cfg: config.Config, then: Record | None) -> dict[str, list]:
    """Returns `keep_last` and `keep_every`, to store in `Record.retention`. Call after `inherit`.

    Each key maps to [the value in use, then the config files' value if there is one].
    then: the metadata of the resumed run, or None for a new run.
    """
    retention = {}
    for key in _KEYS:
        option = _from_file(cfg, key)
        before = then.retention.get(key) if then else None
        if then and not (before or option):  # up to 0.14, the config's value was not recorded
            continue
        in_file = [option.value] if option else (before or [None])[1:]
        retention[key] = [cfg[key], *in_file]
    return retention


def inherit(cfg: config.Config, then: Record, say: Callable[[str], None]) -> None:
    """Keeps the resumed run's `keep_last` and `keep_every`, unless the user has changed them."""
    path = Path(cfg.workspace, "config.yaml")
    stored = {key: values[0] for key, values in then.retention.items()}
    with suppress(ValueError):  # config.yaml is missing if only the checkpoints were moved here
        stored |= config.read(path)
    for key in _KEYS:
        if stored.get(key, cfg[key]) == cfg[key]:
            continue
        if _is_changed(cfg, key, then, path, _keeps_more(key, cfg[key], stored[key])):
            say(f"{key} changes from {stored[key]} to {cfg[key]}")
        else:
            say(f"{key} stays {stored[key]}, as the run had it: to change that, pass --{key}")
            cfg[key] = stored[key]


def _keeps_more(key: str, new: int | None, old: int | None) -> bool:
    """Whether the value `new` of the option `key` keeps every checkpoint that `old` keeps.

    `keep_last=0` keeps all checkpoints, whereas `keep_every=0` keeps no additional ones.
    """
    if key == "keep_last":
        return not new or bool(old and new > old)
    return not old or bool(new and old % new == 0)


def _is_changed(
    cfg: config.Config, key: str, then: Record, own_config: Path, is_harmless: bool
) -> bool:
    """Whether the user has changed `key`, on the command line or in a config file.

    A value that deletes more checkpoints (not `is_harmless`) only counts if it is certain that the
    user wrote it.
    """
    option = cfg.last_given(key)
    if option is None or option.file is None:
        return option is not None
    if option.file.resolve() in ROOT.glob("*/configs/*") and not is_harmless:
        return False
    if key in then.retention:
        return then.retention[key][1:] != [option.value]
    # Versions up to 0.14 did not record the config file's value, so compare modification times
    is_newer = own_config.exists() and option.file.stat().st_mtime > own_config.stat().st_mtime
    return is_newer and (is_harmless or _had_only_these_files(cfg, key))


def _had_only_these_files(cfg: config.Config, key: str) -> bool:
    """Whether log.txt shows that the run's earlier commands used only config files of `cfg`.

    Also returns False if one of those commands mentions `key`.
    """
    try:
        log = Path(cfg.workspace, "log.txt").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return False
    commands = " ".join(re.findall(r"command: (python .*)", log)).replace("-", "_")
    named = set(re.findall(r"[^\s/\\='\"]+\.(?:ya?ml|json)\b", commands))
    present = {path.name.replace("-", "_") for path in cfg.files}
    return bool(commands) and key not in commands and named <= present


def _from_file(cfg: config.Config, key: str) -> config.Given | None:
    """Returns the last setting of `key` in a config file, ignoring the run's own config.yaml."""
    own_config = Path(cfg.workspace, "config.yaml").resolve()
    options = [it for it in cfg.given if it.key == key]
    options = [it for it in options if it.file and it.file.resolve() != own_config]
    return options[-1] if options else None
