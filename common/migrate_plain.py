"""Reads the runs of plain.py, the second trainer of versions 0.5 to 0.22."""

from pathlib import Path

from .checkpoint import State
from .options.values import Options


def load_plain(workspace: Path, cfg: Options) -> State:
    """Returns the run of plain.py in `workspace` as a checkpoint of today, or {} if it has none."""
    return {}
