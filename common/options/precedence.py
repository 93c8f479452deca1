"""Options that adapt another option to the data, unless the user has set that one."""

from fnmatch import fnmatchcase

from ..config import Config, assign


def yield_to(cfg: Config, switch: str, *keys: str) -> None:
    """Turn off a switch that a config file has set, if a later file or the command line sets one of
    these keys, or a part of it. A key may have * for the number of an entry.
    """
    option = cfg.last_given(switch)
    if option is None or option.typed:
        return
    later = [it for it in cfg.given[cfg.given.index(option) :] if it.file != option.file]
    if any(fnmatchcase(f"{it.key}.", f"{key}.*") for it in later for key in keys):
        assign(cfg, switch, False, cfg.free_sections)
