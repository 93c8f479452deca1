"""Lets a value that the user sets win over an automatic setting, such as `data.match_aspect`."""

from fnmatch import fnmatchcase

from .values import Options


def yield_to(cfg: Options, switch: str, *keys: str) -> None:
    """Turns off the option `switch` if a later config file or the command line sets one of `keys`.

    Does nothing unless `switch` comes from a config file.

    keys: the options that `switch` adapts to the data. Subkeys count, and * matches a list index.
    """
    option = cfg.last_given(switch)
    if option is None or option.typed:
        return
    later = [it for it in cfg.given[cfg.given.index(option) :] if it.file != option.file]
    for given in later:
        if any(fnmatchcase(f"{given.key}.", f"{key}.*") for key in keys):
            cfg.assign(switch, False, given.file)
