"""Long lists as memory-mapped text files, and the cache folder that holds them."""

import os
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np

from ..runtime import system
from .disk import tell_once
from .mapping import load_bytes

_PIECE = 2**20  # bytes that are read at a time


class Lines(Sequence):
    """The lines of a text file, read where they lie: a million take 8 MB, which workers share."""

    def __init__(self, path: str | Path, first: int = 0):
        self.path = Path(path).absolute()
        self.text = load_bytes(path)
        starts = [np.zeros(1, np.int64)]
        for at in range(0, len(self.text), _PIECE):
            starts.append(np.flatnonzero(self.text[at : at + _PIECE] == ord("\n")) + (at + 1))
        self.starts = np.concatenate(starts)
        self.first = first

    def __len__(self) -> int:
        return len(self.starts) - 1 - self.first

    def __iter__(self) -> Iterator[str]:
        """Ten times as fast as by their numbers."""
        at = self.first
        while at < len(self.starts) - 1:
            start = self.starts[at]
            at = min(int(np.searchsorted(self.starts, start + _PIECE)), len(self.starts) - 1)
            yield from self.text[start : self.starts[at] - 1].tobytes().decode().split("\n")

    def __getitem__(self, item):
        numbers = range(len(self))[item]
        if isinstance(item, slice):
            return [self[number] for number in numbers]
        start, end = self.starts[numbers + self.first :][:2]
        return self.text[start : end - 1].tobytes().decode()

    def outer_fields(self, number: int) -> tuple[str, str]:
        """What precedes the first tab of a line and what follows the last. Reads only its ends."""
        start, end = self.starts[number + self.first :][:2]
        line = self.text.data[start : end - 1]
        size = 256
        while True:
            head, tail = bytes(line[:size]), bytes(line[-size:])
            if size >= len(line) or (b"\t" in head and b"\t" in tail):
                return head.partition(b"\t")[0].decode(), tail.rpartition(b"\t")[2].decode()
            size *= 4


def home() -> Path:
    """The user's cache folder, for lists of data sets and for generated scenes. Where that cannot
    be written: a temporary one, with a warning.
    """
    with suppress(OSError, RuntimeError):
        folder = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "vision_data")
        folder.mkdir(parents=True, exist_ok=True)
        if os.access(folder, os.W_OK):
            return folder
    folder = Path(tempfile.gettempdir(), f"vision_data_{system.user()}")
    fault = f"cannot write to {os.environ.get('XDG_CACHE_HOME') or '~/.cache'}"
    tell_once(f"WARNING: {fault}, so the cache is in {folder}: set XDG_CACHE_HOME to move it")
    return folder
