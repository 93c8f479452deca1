"""Memory-maps large files, so that only the parts in use are read.

On Windows, and on file systems without mmap (such as FUSE with direct_io), files are read whole.
"""

from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import numpy as np

from ..runtime import system
from .disk import is_io_error, tell_once

T = TypeVar("T")


def mapped_or_read(map_file: Callable[[], T], read_file: Callable[[], T]) -> T:
    """Returns `map_file()`, or `read_file()` on Windows and if memory-mapping fails.

    For a damaged file, the error from `read_file()` is raised.
    """
    if system.IS_WINDOWS:  # Windows cannot replace or delete a mapped file
        return read_file()
    try:
        return map_file()
    except (OSError, RuntimeError) as error:
        content = read_file()
        if is_io_error(error):  # which says nothing about mmap
            return content
    tell_once("WARNING: the file system lacks mmap: reading whole files, which is slower")
    return content


def load_numpy(path: str | Path) -> np.ndarray:
    """The array of a .npy file."""
    name = str(path)  # a Path costs 13 system calls more
    return mapped_or_read(
        lambda: np.load(name, mmap_mode="r", allow_pickle=False),
        lambda: np.load(name, allow_pickle=False),
    )


def load_bytes(path: str | Path) -> np.ndarray:
    """A file as (size,) uint8."""
    return mapped_or_read(
        lambda: np.memmap(path, np.uint8, "r"),
        lambda: np.fromfile(path, np.uint8),
    )
