"""Inference settings: the number of iterations, refinement, sampling steps and the like.

A run stores them with its weights, under the key "inference". Command-line options override them.
Weights without stored settings use the script's defaults.
"""

from argparse import Namespace
from collections.abc import Mapping
from typing import Any

Settings = Mapping[str, Any]  # keyed by the scripts' option names


def choose(defaults: Settings, stored: Settings, given: Settings) -> dict[str, Any]:
    """Returns the value to use for each key of `defaults`.

    The priority is: `given` (command line; None means unset), `stored` (weights), `defaults`.
    """
    return {key: _find(key, defaults, stored, given)[0] for key in defaults}


def describe(defaults: Settings, stored: Settings, given: Settings) -> str:
    """Returns a log line with each setting's value and its source: option, weights or default."""
    by_origin: dict[str, list[str]] = {}
    for key in defaults:
        value, origin = _find(key, defaults, stored, given)
        by_origin.setdefault(origin, []).append(f"{key} {_as_text(value)}")
    parts = [f"{', '.join(texts)} ({origin})" for origin, texts in by_origin.items()]
    return f"settings: {'; '.join(parts)}"


def fill_in(args: Namespace, defaults: Settings, stored: Settings) -> str:
    """Fills the settings that are None in `args` from `stored` (the weights), else from `defaults`.

    Returns a log line with each setting's value and source.
    """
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
