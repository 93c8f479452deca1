"""Files of data sets, wherever they lie: in a folder, or packed into shards, here or in a store.

`open_root` is called once for each data set; the functions here then take any path below it. What
only packed data or arrays need is imported late: a configuration is read through here, too.
"""

from __future__ import annotations

import codecs
import io
import json
import os
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from .. import moved_from

if TYPE_CHECKING:
    import numpy as np

    from .shards import Packed

RECORD = "shards.json"  # in the folder of a packed data set
PACKED: dict[str, Packed] = {}  # by root, as a system keeps the disks that are mounted
# What Windows and network drives leave among people's files; and Macs, beside names with ._
LEFTOVERS = {"Thumbs.db", "ehthumbs.db", "desktop.ini", ".DS_Store"}
LEFTOVERS |= {"__MACOSX", "@eaDir", "#recycle", "$RECYCLE.BIN", "System Volume Information"}


def open_root(root: str | Path) -> Path:
    """The root of a data set: a folder, or what `pack` made of one, or a folder in that, here or at
    an address such as s3://bucket/name. Join paths to it as to any folder.
    """
    path = Path(root)
    if ":/" in str(path) or any(os.path.isfile(place / RECORD) for place in (path, *path.parents)):
        from .shards import open_packed

        open_packed(path)
    return path


def packed_at(path: str | Path) -> tuple[Packed | None, str]:
    """(the packed data set that holds a path, the path inside it), or (None, "")."""
    text = str(path)
    for root, packed in PACKED.items():
        if text == root:
            return packed, ""
        if text.startswith(f"{root}/"):
            return packed, text[len(root) + 1 :]
    return None, ""


def read_bytes(path: str | Path) -> bytes:
    """The content of a file. OSError names it."""
    packed, name = packed_at(path)
    if packed:
        return packed.read(name)
    try:
        return Path(path).read_bytes()
    except FileNotFoundError:
        fault = "no such file"
        if os.path.islink(path):
            fault = f"its link to {os.readlink(path)} is broken: copy the data by cp -rL"
        raise FileNotFoundError(f"{path}: {fault}") from None


@contextmanager
def blame(path: str | Path, fault: str = "") -> Iterator[None]:
    """Errors in the block are due to what this file contains: they name it, and the fault."""
    try:
        yield
    except (FileNotFoundError, PermissionError):
        raise
    except Exception as error:  # libraries raise any kind where a file is damaged
        if not isinstance(error, ValueError):
            fault = fault or "does not follow the format"
        reason = repr(error) if isinstance(error, LookupError) else str(error)
        reason = re.sub(" <.* at 0x.*>", "", reason)  # an object's address, another one each time
        raise ValueError(": ".join(filter(None, (str(path), fault, reason)))) from None


def write_whole(path: Path, parts: Iterable[bytes | memoryview]) -> None:
    """Write a file that others see whole or not at all, and its folder."""
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        with open(temporary, "wb") as file:
            file.writelines(parts)
        os.replace(temporary, path)
    except BaseException:  # a key press, too
        temporary.unlink(missing_ok=True)
        raise


def read_text(path: str | Path) -> str:
    """The content of a text file in UTF-8, UTF-16 or else Windows-1252. Lines end with \\n."""
    data = read_bytes(path)
    is_utf16 = data[:2] in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
    try:
        text = data.decode("utf-16" if is_utf16 else "utf-8-sig")
    except UnicodeDecodeError:
        tell_once(f"{path}: not UTF-8, read as Windows-1252")
        text = data.decode("cp1252", errors="replace")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read_json(path: str | Path):
    """The content of a JSON file. ValueError names the file."""
    with blame(path, "not valid JSON"):
        return json.loads(read_text(path))


@cache
def tell_once(line: str) -> None:
    """Print a line that would come again."""
    print(line)


def is_file(path: str | Path) -> bool:
    packed, name = packed_at(path)
    return packed.find(name) is not None if packed else os.path.isfile(path)


def is_dir(path: str | Path) -> bool:
    packed, name = packed_at(path)
    return packed.is_dir(name) if packed else os.path.isdir(path)


def list_files(folder: str | Path) -> list[str]:
    """Names of the files in a folder, sorted. No path call for each of them."""
    return list_kinds(folder)[0]


def list_folders(folder: str | Path) -> list[str]:
    """Names of the folders in a folder, sorted, but hidden ones."""
    return list_kinds(folder)[1]


def list_kinds(folder: str | Path) -> tuple[list[str], list[str]]:
    """Names of files and of folders in a folder, sorted, but hidden folders and LEFTOVERS."""
    packed, name = packed_at(folder)
    files, folders = packed.list(name) if packed else ([], [])
    if packed is None:
        with suppress(FileNotFoundError, NotADirectoryError), os.scandir(folder) as entries:
            for entry in entries:
                (folders if entry.is_dir() else files).append(entry.name)
    files = [name for name in files if not name.startswith("._") and name not in LEFTOVERS]
    folders = [name for name in folders if not name.startswith(".") and name not in LEFTOVERS]
    return sorted(files), sorted(folders)


def walk(root: str | Path) -> tuple[list[str], list[Path]]:
    """All files below a root, as sorted relative paths, and the folders on the way, each once."""
    from tqdm import tqdm

    files = []
    folders = {}  # by where they really are: links may lead in a circle
    waiting = [""]
    with tqdm(desc=f"{root}: listing", unit="file", delay=1) as bar:
        while waiting:
            below = waiting.pop()
            folder = Path(root, below)
            real = os.path.realpath(folder)
            if real in folders:
                continue
            folders[real] = folder
            names, inner = list_kinds(folder)
            files += [os.path.join(below, name) for name in names]
            waiting += [os.path.join(below, name) for name in reversed(inner)]
            bar.update(len(names))
    return sorted(files), list(folders.values())


def load_array(path: str | Path) -> np.ndarray:
    """The array of a .npy file; of one in a folder only what is used is read."""
    import numpy as np

    packed, _ = packed_at(path)
    with blame(path, "not a readable npy file"):
        if packed:
            return np.load(io.BytesIO(read_bytes(path)), allow_pickle=False)
        return np.load(str(path), mmap_mode="r", allow_pickle=False)  # a Path costs 13 calls more


__getattr__ = moved_from(__name__, ".shards")
