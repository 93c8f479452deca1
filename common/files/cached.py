"""Caches parsed files and folder listings until the file or folder changes.

Every cache that is keyed by a path uses `until_changed`. Outside training, each call checks whether
the file has changed. A training run checks each file only once, so that loading a sample needs no
extra file system calls.
"""

import os
import time
from collections.abc import Callable, Hashable, Iterable
from contextlib import suppress
from functools import lru_cache, wraps
from inspect import signature
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from ..runtime import scope
from .packed import packed_at

_T = TypeVar("_T")
_SETTLED = 2.0  # seconds: within this time, a file can change again and keep its time stamp


class _Stamp(NamedTuple):
    version: Hashable  # None if the file does not exist
    changed: float = 0.0  # the time of its last change


class _Entry(NamedTuple):
    value: Any
    stamps: list[_Stamp]
    contents: list[int | None] | None  # content hashes, if the stamps were too recent to rely on
    checked_by: object  # token of the training run that has already checked this entry


def until_changed(
    read: Callable[..., _T],
    files: Callable[..., Iterable[str | Path]] = lambda path, *_: [path],
    size: int | None = 64,
) -> Callable[..., _T]:
    """Caches the latest `size` results of `read(path, *arguments)`. Callers must not modify them.

    files(path, *arguments): returns the files and folders whose change invalidates a result.
    """
    slot_of = lru_cache(maxsize=size)(lambda *arguments: [None])

    @wraps(read)
    def read_once(*given: Any, **named: Any) -> _T:
        path, *arguments = signature(read).bind(*given, **named).args if named else given
        slot: list[Any] = slot_of(path, *arguments)
        entry: _Entry | None = slot[0]
        training = scope.training()
        if entry and training and entry.checked_by is training.token:
            return entry.value

        paths = list(files(path, *arguments))
        stamps = [_stamp_of(it) for it in paths]
        is_recent = any(abs(time.time() - stamp.changed) <= _SETTLED for stamp in stamps)
        needs_contents = is_recent or (entry and entry.contents)
        contents = [_hash_of(it) for it in paths] if needs_contents else None
        is_current = entry and (entry.stamps, entry.contents) == (stamps, contents)
        value = entry.value if entry and is_current else read(path, *arguments)
        # Do not cache if all files are missing: the disk may be only briefly unavailable
        if any(stamp.version for stamp in stamps):
            token = training.token if training else None
            slot[0] = _Entry(value, stamps, contents if is_recent else None, token)
        return value

    vars(read_once).update(cache_clear=slot_of.cache_clear, cache_info=slot_of.cache_info)
    return read_once


def _stamp_of(path: str | Path) -> _Stamp:
    packed, _ = packed_at(path)
    if packed:
        return _Stamp(packed.version)
    try:
        status = os.stat(path)
    except OSError:  # `read` will raise its own error
        return _Stamp(None)
    version = status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
    return _Stamp(version, status.st_mtime)


def _hash_of(path: str | Path) -> int | None:
    with suppress(OSError):
        return hash(tuple(os.listdir(path)) if os.path.isdir(path) else Path(path).read_bytes())
    return None
