"""Removes local paths from the settings that are published with weights."""

import re
from typing import Any

from ..files.disk import tell_once

LOADED_FROM = "_name_or_path"  # diffusers and transformers record it, and nothing needs it
_ABSOLUTE = re.compile(r"~?[/\\].|[A-Za-z]:[/\\]")
_REMOVED = "REMOVED_LOCAL_PATH"  # a placeholder: dropping the key would silently select the default


def with_paths_of(base: Any, settings: Any) -> Any:
    """Returns a copy of nested `settings` with the values of `base` where a path was replaced."""
    if isinstance(settings, dict) and isinstance(base, dict):
        return {name: with_paths_of(base.get(name, it), it) for name, it in settings.items()}
    return base if _REMOVED in str(settings) and base else settings


def without_paths(settings: Any, key: str = "") -> Any:
    """Returns a copy of nested `settings` with absolute paths replaced and LOADED_FROM dropped."""
    if isinstance(settings, dict):
        names = [name for name in settings if name != LOADED_FROM]
        return {name: without_paths(settings[name], name) for name in names}
    if isinstance(settings, list | tuple):
        return type(settings)(without_paths(item, key) for item in settings)
    if isinstance(settings, str) and _ABSOLUTE.match(settings):
        tell_once(
            f"WARNING: `{key}` is a local path: replaced with {_REMOVED} in the exported settings"
        )
        return _REMOVED
    return settings
