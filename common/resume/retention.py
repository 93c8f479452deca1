"""Which checkpoints a resumed run keeps. An omitted option must not delete any of them."""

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
        if key in stored and stored[key] != cfg[key] and not _is_changed(cfg, key, then, path):
            say(f"{key} stays {stored[key]}, as the run had it: to change that, pass --{key}")
            cfg[key] = stored[key]


def _is_changed(cfg: config.Config, key: str, then: Record, own_config: Path) -> bool:
    """Whether the command line sets a key, or a config file has another value than last time."""
    option = cfg.last_given(key)
    if option is None or option.file is None:
        return option is not None
    if key in then.retention:
        return then.retention[key][1:] != [option.value]
    # Up to 0.14 that was not recorded: the file must be the user's, and edited since the last start
    is_shipped = option.file.resolve() in ROOT.glob("*/configs/*")
    is_newer = own_config.exists() and option.file.stat().st_mtime > own_config.stat().st_mtime
    return is_newer and not is_shipped


def _from_file(cfg: config.Config, key: str) -> config.Given | None:
    """The last setting of a key in a config file, other than the one that the run has written."""
    own_config = Path(cfg.workspace, "config.yaml").resolve()
    options = [it for it in cfg.given if it.key == key]
    options = [it for it in options if it.file and it.file.resolve() != own_config]
    return options[-1] if options else None
