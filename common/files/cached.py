"""Caching what is parsed from a file or listed in a folder, until that changes."""

import os
import time
from collections.abc import Callable, Hashable
from functools import lru_cache, wraps
from pathlib import Path
from typing import Any, TypeVar

from .packed import packed_at

_T = TypeVar("_T")
_SETTLED = 2.0  # seconds: within this time, a file can change again and keep its time stamp


def until_changed(read: Callable[..., _T]) -> Callable[..., _T]:
    """Cache the latest results of `read(path, *arguments)`. Callers must not modify them."""
    cached = lru_cache(maxsize=64)(lambda version, *arguments: read(*arguments))

    @wraps(read)
    def read_once(path: str | Path, *arguments: Any) -> _T:
        try:
            version = _version_of(path)
        except OSError:  # `read` reports it in its own words
            return read(path, *arguments)
        return cached(version, path, *arguments)

    return read_once


def _version_of(path: str | Path) -> Hashable:
    packed, _ = packed_at(path)
    if packed:
        return packed.version
    status = os.stat(path)
    stamp = status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
    if abs(time.time() - status.st_mtime) > _SETTLED:
        return stamp
    return stamp, tuple(os.listdir(path)) if os.path.isdir(path) else Path(path).read_bytes()
