"""Which checkpoints a resumed run keeps. An omitted option must not delete any of them."""

import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from .. import config
from ..runtime.errors import ROOT
from .record import Record

_KEYS = ("keep_last", "keep_every")


def of_run(cfg: config.Config, then: Record | None) -> dict[str, list]:
    """`Record.retention`, after `inherit`. then: the record of the run that is resumed."""
    retention = {}
    for key in _KEYS:
        option = _from_file(cfg, key)
        before = then.retention.get(key) if then else None
        if then and not (before or option):  # a run up to 0.14, whose config is still unknown
            continue
        in_file = [option.value] if option else (before or [None])[1:]
        retention[key] = [cfg[key], *in_file]
    return retention


def inherit(cfg: config.Config, then: Record, say: Callable[[str], None]) -> None:
    """Give `cfg` the values of the workspace's run, unless the user has changed them."""
    path = Path(cfg.workspace, "config.yaml")
    stored = {key: values[0] for key, values in then.retention.items()}
    with suppress(ValueError):  # only the checkpoints were moved here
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
    """0 keeps all checkpoints as `keep_last`, and none as `keep_every`."""
    if key == "keep_last":
        return not new or bool(old and new > old)
    return not old or bool(new and old % new == 0)


def _is_changed(
    cfg: config.Config, key: str, then: Record, own_config: Path, is_harmless: bool
) -> bool:
    """Whether the command line sets a key, or a file has a new value for it. A value that deletes
    more checkpoints needs proof that the user has written it.
    """
    option = cfg.last_given(key)
    if option is None or option.file is None:
        return option is not None
    if option.file.resolve() in ROOT.glob("*/configs/*") and not is_harmless:
        return False
    if key in then.retention:
        return then.retention[key][1:] != [option.value]
    # Up to 0.14 that was not recorded
    is_newer = own_config.exists() and option.file.stat().st_mtime > own_config.stat().st_mtime
    return is_newer and (is_harmless or _had_only_these_files(cfg, key))


def _had_only_these_files(cfg: config.Config, key: str) -> bool:
    """Whether log.txt shows that no command has set a key, or named a config that `cfg` lacks."""
    try:
        log = Path(cfg.workspace, "log.txt").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return False
    commands = " ".join(re.findall(r"command: (python .*)", log)).replace("-", "_")
    named = set(re.findall(r"[^\s/\\='\"]+\.(?:ya?ml|json)\b", commands))
    present = {path.name.replace("-", "_") for path in cfg.files}
    return bool(commands) and key not in commands and named <= present


def _from_file(cfg: config.Config, key: str) -> config.Given | None:
    """The last setting of a key in a config file, other than the one that the run has written."""
    own_config = Path(cfg.workspace, "config.yaml").resolve()
    options = [it for it in cfg.given if it.key == key]
    options = [it for it in options if it.file and it.file.resolve() != own_config]
    return options[-1] if options else None
