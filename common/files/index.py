"""What a data set holds, looked up once.

A folder of a million samples takes minutes to look through, and their names fill a worker's memory.
So what a reader finds is kept as a text file with a line for each sample.
"""

import hashlib
import json
import os
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path

from .. import dist, system
from .disk import write_whole
from .lines import Lines, home
from .packed import packed_at
from .storage import open_root

Listing = tuple[Iterable[str], Sequence[Path]]  # a line for each sample, the folders looked into
WATCHED = 64  # folders whose times are compared before a list is used again


def listed(root: Path, name: str, find: Callable[[], Listing]) -> Lines:
    """What find() says of a data set, from a file NAME.txt in the user's cache folder, or where
    `keep` has put it. find() is called where there is no file yet, or a folder or its code has
    changed. All ranks call this alike, and wait for one.
    """
    folder, on_each_machine = place_of(root)
    path = folder / f"{name}.txt"
    source = Path(find.__code__.co_filename).read_bytes().replace(b"\r\n", b"\n")
    code = hashlib.sha256(source).hexdigest()[:16]

    def update():
        if path.exists():
            with open(path, encoding="utf-8") as file:
                before = json.loads(file.readline())
            if before == {"code": code, "times": times_of(root, before["times"])}:
                return
        message = f"{root}: listing the samples, once; the list is kept in {path}"
        timer = threading.Timer(3.0, print, [message])  # a small set needs no words
        timer.start()
        try:
            lines, folders = find()
            folder.mkdir(parents=True, exist_ok=True)  # before the times of the folders are taken
            watched = folders[:: -(-len(folders) // WATCHED) or 1]
            names = [system.with_slashes(os.path.relpath(folder, root)) for folder in watched]
            times = times_of(root, names)
            header = json.dumps({"code": code, "times": times})
            write_whole(path, (f"{line}\n".encode() for line in chain([header], lines)))
        finally:
            timer.cancel()

    dist.first(update, on_each_machine)
    return Lines(path, first=1)


def place_of(root: Path) -> tuple[Path, bool]:
    """The folder for what is found in a data set, and whether each machine has one of its own.
    Nothing is written to the data set itself but into ROOT/.index, if that is there.
    """
    packed, _ = packed_at(root)
    if packed is None and (root / ".index").is_dir() and os.access(root / ".index", os.W_OK):
        return root / ".index", False
    version = packed.version if packed else ""
    key = hashlib.sha256(f"{os.path.abspath(root)} {version}".encode()).hexdigest()
    return home() / key[:16], True


def times_of(root: Path, folders: Iterable[str]) -> dict[str, int | None]:
    """{folder: when its content last changed, in ns}; None where it is gone, or packed."""
    times = dict.fromkeys(folders)
    for folder in times:
        with suppress(FileNotFoundError):
            times[folder] = os.stat(root / folder).st_mtime_ns
    return times


def forget(root: str | Path) -> None:
    """Have a data set looked through anew, when it is opened next."""
    for path in place_of(open_root(root))[0].glob("*.txt"):
        path.unlink()


def keep(root: str | Path) -> None:
    """Have a data set looked through anew, and the lists kept in ROOT/.index, for all machines."""
    root = open_root(root)
    if packed_at(root)[0] is None and root.is_dir() and os.access(root, os.W_OK):
        (root / ".index").mkdir(exist_ok=True)
    forget(root)
