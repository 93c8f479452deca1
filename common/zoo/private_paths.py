"""Local paths in the settings that are published with weights."""

import re
from typing import Any

from ..files.disk import tell_once

LOADED_FROM = "_name_or_path"  # diffusers and transformers record it, and nothing needs it
_ABSOLUTE = re.compile(r"~?[/\\].|[A-Za-z]:[/\\]")
_REMOVED = "REMOVED_LOCAL_PATH"  # without the key, a network would silently take its default


def without_paths(settings: Any, key: str = "") -> Any:
    """A copy of nested settings without absolute paths, and without the source of a model."""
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
