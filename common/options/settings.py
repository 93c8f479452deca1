"""How weights are to be run: iterations, refinement, sampling steps and the like.

A run stores them with its weights, under the key "inference". An option overrides them, and weights
without them get the script's defaults.
"""

from argparse import Namespace
from collections.abc import Mapping
from typing import Any

Settings = Mapping[str, Any]  # by the names of the scripts' options


def choose(defaults: Settings, stored: Settings, given: Settings) -> dict[str, Any]:
    """For each key of `defaults`: the given value unless that is None, else the stored one."""
    return {key: _find(key, defaults, stored, given)[0] for key in defaults}


def describe(defaults: Settings, stored: Settings, given: Settings) -> str:
    """What `choose` returns and where each value is from, in one line."""
    by_origin: dict[str, list[str]] = {}
    for key in defaults:
        value, origin = _find(key, defaults, stored, given)
        by_origin.setdefault(origin, []).append(f"{key} {_as_text(value)}")
    parts = [f"{', '.join(texts)} ({origin})" for origin, texts in by_origin.items()]
    return f"settings: {'; '.join(parts)}"


def fill_in(args: Namespace, defaults: Settings, stored: Settings) -> str:
    """Set a script's options to what `choose` returns. Returns the line of `describe`."""
    line = describe(defaults, stored, vars(args))
    vars(args).update(choose(defaults, stored, vars(args)))
    return line


def _find(key: str, defaults: Settings, stored: Settings, given: Settings) -> tuple[Any, str]:
    if given.get(key) is not None:
        return given[key], "option"
    if key in stored:
        return stored[key], "from the weights"
    return defaults[key], "default"


def _as_text(value: Any) -> str:
    if value is None or isinstance(value, bool):
        return "on" if value else "off"
    if isinstance(value, list | tuple):
        return " ".join(map(_as_text, value))
    return f"{value:.4g}" if isinstance(value, float) else str(value)
