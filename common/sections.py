"""Which section of a config file applies to a run: `small`, `base`, or none.

A new run gets the section of the included model that its initial weights descend from. A resumed
run keeps the one that it began with, which its config.yaml has as `init_section`.
"""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

INCLUDED = ("small", "base")
EARLIER_BASE = "base_until_0_10"  # for runs that those versions began; `base` in files without it
NAMES = (*INCLUDED, EARLIER_BASE)
_Options = Mapping[str, Any]


def choose(
    options: _Options, read: Callable[[Path], _Options], ancestor_of: Callable[[str], str] | None
) -> str:
    """One of NAMES, or "none". options: the top-level ones of a command, without any section."""
    asked = options.get("init_section") or "auto"
    if asked not in ("auto", "none", *NAMES):
        raise ValueError(f"init_section must be auto, small, base or none, not {asked}")
    if asked != "auto":
        return asked
    if stored := _resumed_config(options, read):
        earlier = {"small": "small", "base": EARLIER_BASE}.get(stored.get("init") or "", "none")
        return earlier if stored.get("init_section", "auto") == "auto" else stored["init_section"]
    init = options.get("init")
    if init in INCLUDED:
        return str(init)
    return ancestor_of(str(init)) if init and ancestor_of else "none"


def take(tree: dict[str, Any], name: str) -> dict[str, Any]:
    """Remove all sections from the content of a file, and return the one of this name."""
    if name == EARLIER_BASE and name not in tree:
        name = "base"
    found = {key: tree.pop(key, None) for key in NAMES}
    return found.get(name) or {}


def _resumed_config(options: _Options, read: Callable[[Path], _Options]) -> _Options:
    """The config.yaml of the run that a command continues; {} if it starts at step 0."""
    which = str(options.get("checkpoint") or "none")
    if which == "latest" and not options.get("auto_resume", True):
        which = "none"
    workspace = options.get("workspace") or f"outputs/{options.get('name')}"
    stored = _config_of(Path(str(workspace)), read)
    start = str(stored.get("checkpoint") or "none"), stored.get("init")
    if which == "latest" or which.isdigit() or (stored and start == (which, options.get("init"))):
        return stored
    folder, _, step = which.rpartition(":")
    path = Path(folder if step.isdigit() else which)
    if path.suffix == ".pt" and (path.stem.isdigit() or path.stem == "latest"):
        path = path.parent
    return _config_of(path.parent if path.name == "checkpoint" else path, read)


def _config_of(run: Path, read: Callable[[Path], _Options]) -> _Options:
    steps = [int(path.stem) for path in run.glob("checkpoint/*.pt") if path.stem.isdigit()]
    return read(run / "config.yaml") if any(steps) and (run / "config.yaml").is_file() else {}
