"""Lets a value that the user sets win over an automatic setting, such as `data.match_aspect`."""

from collections.abc import Sequence
from fnmatch import fnmatchcase

from .. import dist
from ..config import Config, assign, find
from ..files.disk import tell_once


def yield_to(cfg: Config, switch: str, *keys: str, shipped: Sequence[object] = ()) -> None:
    """Turns off the option `switch` if a later config file or the command line sets one of `keys`.

    Does nothing unless `switch` comes from a config file. Warns if that same file also gives one of
    `keys` a custom value, because `switch` overrides it.

    keys: the options that `switch` adapts to the data. Subkeys count, and * matches a list index.
    shipped: the values in the unedited own.yaml. Like the defaults, they cause no warning.
    """
    option = cfg.last_given(switch)
    if option is None or option.typed:
        return
    later = [it for it in cfg.given[cfg.given.index(option) :] if it.file != option.file]
    if any(fnmatchcase(f"{it.key}.", f"{key}.*") for it in later for key in keys):
        assign(cfg, switch, False, cfg.free_sections)
        return
    for given in filter(None, map(cfg.last_given, keys)):
        is_edited = given.value not in (find(cfg.defaults, given.key), *shipped)
        if is_edited and given.file == option.file and option.value and dist.is_main():
            fault = f"{given.file}: {switch} overrides {given.key} where the data differs from it"
            tell_once(f"WARNING: {fault}; set {switch}=false to use your value unchanged")
