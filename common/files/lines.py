"""Long lists as memory-mapped text files, and the cache folder that holds them."""

import os
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

import numpy as np

from .. import system
from .mapped import load_bytes


class Lines(Sequence):
    """The lines of a text file, read where they lie: a million take 8 MB, which workers share."""

    def __init__(self, path: str | Path, first: int = 0):
        self.path = Path(path).absolute()
        self.text = load_bytes(path)
        self.starts = np.append(0, np.flatnonzero(self.text == ord("\n")) + 1)
        self.first = first

    def __len__(self) -> int:
        return len(self.starts) - 1 - self.first

    def __iter__(self) -> Iterator[str]:
        """Ten times as fast as by their numbers."""
        with open(self.path, encoding="utf-8", newline="\n") as file:
            for line in islice(file, self.first, None):
                yield line[:-1]

    def __getitem__(self, item):
        numbers = range(len(self))[item]
        if isinstance(item, slice):
            return [self[number] for number in numbers]
        start, end = self.starts[numbers + self.first :][:2]
        return self.text[start : end - 1].tobytes().decode()


def home() -> Path:
    """The user's folder for what is known of data sets; a temporary one where there is no home."""
    with suppress(OSError, RuntimeError):
        folder = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "vision_data")
        folder.mkdir(parents=True, exist_ok=True)
        if os.access(folder, os.W_OK):
            return folder
    return Path(tempfile.gettempdir(), f"vision_data_{system.user()}")
