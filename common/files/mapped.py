"""Large files are mapped into memory, so that only what is used is read. Some file systems cannot
do that, such as FUSE with direct_io: there, and on Windows, they are read whole.
"""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
import safetensors.torch
from torch import Tensor

from ..runtime import system
from . import pickled
from .disk import blame, tell_once
from .outputs import replacing

T = TypeVar("T")


def mapped_or_read(map_file: Callable[[], T], read_file: Callable[[], T]) -> T:
    """The result of the first function, or else of the second, which raises for a damaged file."""
    if system.IS_WINDOWS:  # where a mapped file can be neither replaced nor deleted
        return read_file()
    try:
        return map_file()
    except (OSError, RuntimeError):
        content = read_file()
    tell_once("WARNING: a file system cannot map files (mmap): reading them whole is slower")
    return content


def load_torch(path: str | Path) -> Any:
    """What torch.save has written, on the CPU."""
    return mapped_or_read(lambda: pickled.load(path, mmap=True), lambda: pickled.load(path))


def load_safetensors(path: str | Path) -> dict[str, Tensor]:
    return mapped_or_read(
        lambda: safetensors.torch.load_file(path),
        lambda: safetensors.torch.load(Path(path).read_bytes()),
    )


def save_safetensors(
    tensors: dict[str, Tensor], path: str | Path, metadata: dict[str, str] | None = None
) -> None:
    """Write a file atomically, with the mode of any other new file: the library sets 600."""
    with replacing(Path(path)) as new:
        new.touch()
        mode = new.stat().st_mode
        safetensors.torch.save_file(tensors, new, metadata)
        _sort_metadata(new)
        if new.stat().st_mode != mode:  # file systems without modes may refuse chmod
            new.chmod(mode)


def _sort_metadata(path: Path) -> None:
    """The library writes its keys in random order, so equal weights would give different files."""
    with open(path, "r+b") as file:
        length = int.from_bytes(file.read(8), "little")
        header = json.loads(file.read(length))
        if len(header.get("__metadata__") or {}) > 1:
            header["__metadata__"] = dict(sorted(header["__metadata__"].items()))
            text = json.dumps(header, separators=(",", ":"), ensure_ascii=False)
            file.seek(8)
            file.write(text.encode().ljust(length))


def read_metadata(path: str | Path) -> dict[str, str]:
    """The texts in a .safetensors file: 8 bytes give the length of a JSON header that has them."""
    with open(path, "rb") as file, blame(path, "damaged"):
        length = int.from_bytes(file.read(8), "little")
        if length > Path(path).stat().st_size:
            raise ValueError("its header is longer than the file")
        return json.loads(file.read(length)).get("__metadata__") or {}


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
