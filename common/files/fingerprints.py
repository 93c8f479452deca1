"""Identifies files by their content, reading as little as possible. Does not import torch.

A fingerprint, [size, time, checksum], detects whether a file has changed. The file is read only if
its size or time differs. An image ID detects whether two files are the same image.
"""

import hashlib
import os
import zlib
from collections.abc import Iterable, Mapping
from pathlib import Path

MAX_FILES = 20_000  # a check at the start of a run is skipped above this number, with a log line
_ID_BYTES = 16_384

Fingerprints = Mapping[str, list]  # keyed by the path relative to a folder, with forward slashes


def checksum(path: str | Path) -> int:
    value = 0
    with open(path, "rb") as file:
        while block := file.read(2**20):
            value = zlib.crc32(block, value)
    return value


def stamp(path: str | os.PathLike, portable: bool = False) -> list[int]:
    """Returns [size, time] of a file, for cheap change detection.

    Different files unpacked from an archive can share size and mtime, so `time` is the sum of
    mtime, ctime and the inode number. This also distinguishes renamed files.
    portable: use only mtime, which survives `cp -a` and mounts with unstable inode numbers.
    """
    status = os.stat(path)
    if portable:
        return [status.st_size, status.st_mtime_ns]
    return [status.st_size, status.st_mtime_ns + status.st_ctime_ns + status.st_ino]


def fingerprint(path: str | Path, earlier: list | None = None, portable: bool = False) -> list:
    """Returns [size, time, checksum]. Reuses `earlier` if the file's `stamp` is unchanged."""
    now = stamp(path, portable)
    return earlier if earlier and earlier[:2] == now else [*now, checksum(path)]


def fingerprints(
    folder: Path, names: Iterable[str], earlier: Fingerprints | None = None, portable: bool = False
) -> dict[str, list]:
    """Returns {name: fingerprint} for files in `folder`, reusing unchanged `earlier` entries."""
    earlier = earlier or {}
    return {name: fingerprint(folder / name, earlier.get(name), portable) for name in names}


def content_digest(files: Fingerprints) -> str:
    """Returns a hash of the files' contents and order, independent of their names and times."""
    contents = [(size, value) for size, _, value in files.values()]
    return hashlib.sha256(repr(contents).encode()).hexdigest()[:16]


def is_unchanged(path: Path, recorded: list | None) -> bool:
    """Whether a file matches its `recorded` fingerprint.

    `recorded` is None for a file that was still being written. Any existing file then matches.
    """
    if not path.is_file():
        return False
    if recorded is None:
        return True
    size, time, value = recorded
    status = path.stat()
    if status.st_size != size:
        return False
    is_untouched = status.st_mtime_ns == time or value is None
    return is_untouched or checksum(path) == value  # copying a file changes its mtime


def id_range(size: int, name: str | Path = "") -> tuple[int, int]:
    """Returns the byte range (start, stop) that identifies an image file.

    The range is the middle of the file, or the whole file for uncompressed formats.
    """
    if str(name).lower().endswith((".bmp", ".tif", ".tiff", ".ppm", ".pgm", ".pnm")):
        return 0, size
    start = max(size - _ID_BYTES, 0) // 2
    return start, min(start + _ID_BYTES, size)


def image_id(path: str | Path, middle_only: bool = False) -> tuple[int, int]:
    """Returns an ID that all copies of an image file share: (size, checksum of its `id_range`).

    middle_only: read only the middle of the file, even for uncompressed formats.
    """
    with open(path, "rb") as file:
        size = os.fstat(file.fileno()).st_size
        start, stop = id_range(size, "" if middle_only else path)
        file.seek(start)
        return size, zlib.crc32(file.read(stop - start))


def image_id_of(content: bytes) -> tuple[int, int]:
    """The `image_id` of a file with this content."""
    start, stop = id_range(len(content))
    return len(content), zlib.crc32(content[start:stop])
