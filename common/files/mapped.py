"""Files of tensors, mapped into memory where possible: see mapping.py, which needs no torch."""

import json
import zipfile
from contextlib import suppress
from pathlib import Path
from typing import Any

import safetensors.torch
from torch import Tensor

from . import pickled
from .disk import blame
from .mapping import mapped_or_read
from .outputs import replacing


def load_torch(path: str | Path) -> Any:
    """What torch.save has written, on the CPU."""
    with suppress(zipfile.BadZipFile), zipfile.ZipFile(path) as archive:
        is_compressed = any(entry.compress_type for entry in archive.infolist())
        if is_compressed:  # zipped again: mapping would take the compressed bytes as values
            return pickled.load(path)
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


# ------------------------------------------------------------------------------ released names

from ..runtime import system  # noqa: F401
from .disk import tell_once  # noqa: F401
from ..runtime.patches import forward_patches
from . import mapping as _mapping
from .mapping import T, load_bytes, load_numpy  # noqa: F401

forward_patches(__name__, _mapping)
