"""What an interrupted `convert` leaves in FOLDER/.written, so that it can continue, and so that
readers can warn. Both files are written as the work goes on, so they also survive SIGKILL.
"""

import json
import os
from collections.abc import Container, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from .disk import is_full, tell_once, write_whole

_PENDING = ".written/unfinished"  # the sources of conversions that have not ended
_running: set[str] = set()  # the folders that this process is converting into


def read_lines(path: Path) -> Iterator[Any]:
    """The values of a file of JSON lines, if it exists. A line that was cut short is skipped."""
    with suppress(FileNotFoundError, NotADirectoryError), open(path, "rb") as file:
        for line in file:
            with suppress(ValueError):
                yield json.loads(line)


def append_lines(path: Path, values: Iterable[Any]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with open(path, "ab", buffering=0) as file:  # one write per line: processes may share the file
        for value in values:
            file.write(f"\n{json.dumps(value)}".encode())


class Journal:
    """The finished samples of the item that is being written into `folder`. Those of an earlier
    attempt count if it had the same `job`, they are still `wanted`, and their files are there.
    """

    def __init__(
        self, path: Path, folder: Path, job: str, wanted: Container[str] | None = None
    ) -> None:
        self.path = path
        self.folder = folder
        self.finished: dict[str, Any] = {}  # of earlier attempts: {sample: its result}
        self.files: set[str] = set()  # of those samples
        self._job = job
        kept = []
        for line in read_lines(path):
            earlier_job, sample, sizes, result = line
            is_wanted = earlier_job == job and (wanted is None or sample in wanted)
            if is_wanted and all(_size(folder / name) == size for name, size in sizes.items()):
                self.finished[sample] = result
                self.files.update(sizes)
                kept.append(line)
        path.unlink(missing_ok=True)
        if kept:
            append_lines(path, kept)

    def add(self, sample: str, files: Iterable[Path], result: Any = None) -> None:
        """Call when a sample's files are complete. result: anything that JSON can store."""
        sizes = {file.relative_to(self.folder).as_posix(): _size(file) for file in files}
        append_lines(self.path, [[self._job, sample, sizes, result]])


def _size(path: Path) -> int | None:
    return path.stat().st_size if path.is_file() else None


@contextmanager
def marked_unfinished(folder: Path, names: Iterable[str], gone: Iterable[str]) -> Iterator[None]:
    """Mark a data set as unfinished until the block has converted these sources, or refused them.
    gone: sources that no longer exist, so that no conversion could finish them.
    """
    path = folder / _PENDING
    names = set(names)
    before = unfinished_in(folder)
    _write_pending(path, before | names)
    _running.add(os.path.realpath(folder))
    try:
        yield
    except Exception as error:
        if not is_full(error):
            _write_pending(path, before)
        raise
    else:
        _write_pending(path, before.difference(names, gone))
    finally:
        _running.discard(os.path.realpath(folder))


def _write_pending(path: Path, names: set[str]) -> None:
    if names:
        write_whole(path, (f"{json.dumps(name)}\n".encode() for name in sorted(names)))
    else:
        path.unlink(missing_ok=True)


def unfinished_in(folder: Path) -> set[str]:
    return set(read_lines(folder / _PENDING))


def is_unfinished(folder: Path) -> bool:
    return os.path.isfile(folder / _PENDING)


def warn_if_unfinished(root: Path) -> None:
    """Warn if a data set, or the one that it is a part of, is incomplete."""
    for folder in (root, root.parent):
        if is_unfinished(folder) and os.path.realpath(folder) not in _running:
            fault = "is incomplete: its conversion was interrupted or is still running"
            tell_once(
                f"WARNING: {folder} {fault}. To finish it, run the same convert command again"
            )
