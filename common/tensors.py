"""Files of tensors, memory-mapped where possible. None of them can run code."""

import argparse
import codecs
import json
import zipfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import safetensors.torch
import torch
from torch import Tensor

from . import system
from .files.disk import blame, mapped_or_read, replacing
from .system import is_older


def load_torch(path: str | Path) -> Any:
    """Loads a file written by `torch.save` onto the CPU."""
    with suppress(zipfile.BadZipFile), zipfile.ZipFile(path) as archive:
        is_compressed = any(entry.compress_type for entry in archive.infolist())
        if is_compressed:  # re-zipped file: mmap would read the compressed bytes as tensor data
            return load_pickled(path)
    return mapped_or_read(lambda: load_pickled(path, mmap=True), lambda: load_pickled(path))


def load_safetensors(path: str | Path) -> dict[str, Tensor]:
    return mapped_or_read(
        lambda: safetensors.torch.load_file(path),
        lambda: safetensors.torch.load(Path(path).read_bytes()),
    )


def save_safetensors(
    tensors: dict[str, Tensor], path: str | Path, metadata: dict[str, str] | None = None
) -> None:
    """Writes a .safetensors file atomically, with default permissions, not the library's 600."""
    with replacing(Path(path)) as new:
        new.touch()
        mode = new.stat().st_mode
        safetensors.torch.save_file(tensors, new, metadata)
        _sort_metadata(new)
        if new.stat().st_mode != mode:  # file systems without modes may refuse chmod
            new.chmod(mode)


def _sort_metadata(path: Path) -> None:
    """Sorts the metadata keys, so that equal weights give identical files.

    The safetensors library writes them in random order.
    """
    with open(path, "r+b") as file:
        length = int.from_bytes(file.read(8), "little")
        header = json.loads(file.read(length))
        if len(header.get("__metadata__") or {}) > 1:
            header["__metadata__"] = dict(sorted(header["__metadata__"].items()))
            text = json.dumps(header, separators=(",", ":"), ensure_ascii=False)
            file.seek(8)
            file.write(text.encode().ljust(length))


def read_metadata(path: str | Path) -> dict[str, str]:
    """Returns the metadata of a .safetensors file, from the JSON header after its 8-byte length."""
    with open(path, "rb") as file, blame(path, "damaged"):
        length = int.from_bytes(file.read(8), "little")
        if length > Path(path).stat().st_size:
            raise ValueError(placeholder_advice(path) or "its header is longer than the file")
        return json.loads(file.read(length)).get("__metadata__") or {}


def placeholder_advice(path: str | Path) -> str:
    """If a failed download left something else in place of weights, says what to do; else ""."""
    with suppress(OSError), open(path, "rb") as file:
        start = file.read(512).lstrip(b"\xef\xbb\xbf \t\r\n").lower()
        if start.startswith(b"version https://git-lfs"):
            return "only a Git LFS pointer: install Git LFS, and run `git lfs pull` in its clone"
        if start.startswith((b"<!doctype", b"<html", b"<?xml")):
            return "a web page, not the weights: download them with the page's button in a browser"
    return ""


# ------------------------------------------------------------------------------ torch.save

_OLD_FORMAT = bytes.fromhex("8a0a6cfc9c46f9206aa85019")  # magic number of the pre-1.6 format


def _scalar_in(module: str) -> Callable[..., Any]:
    """Returns NumPy's scalar constructor under the name `module`.scalar, for unpickling.

    NumPy 1 and 2 pickle scalars with different module names.
    """
    construct: Any = np.float64(0).__reduce__()[0]

    def scalar(*arguments: Any) -> Any:
        return construct(*arguments)

    scalar.__module__ = module
    scalar.__qualname__ = "scalar"
    return scalar


# Official checkpoints also contain NumPy scalars and the training options
HARMLESS: list[Any] = [argparse.Namespace, np.dtype, codecs.encode, set]
HARMLESS += [_scalar_in("numpy.core.multiarray"), _scalar_in("numpy._core.multiarray")]
HARMLESS += [type(np.dtype(kind)) for kind in "?bhilqBHILQefd"]


def load_pickled(path: str | Path, mmap: bool = False) -> Any:
    """Loads a file onto the CPU, allowing only tensors, plain values and the HARMLESS types."""
    if is_older(torch.__version__, "2.6"):  # a program that imports us gets only a warning
        risk = "PyTorch before 2.6 can run code from such a file (CVE-2025-32434)"
        raise ValueError(f"{path}: {risk}: upgrade it")
    with torch.serialization.safe_globals(HARMLESS):
        return torch.load(path, map_location="cpu", weights_only=True, mmap=mmap)


def old_format_advice(path: Path, error: Exception) -> str:
    """Returns how to convert the file if `error` was caused by the old `torch.save` format.

    PyTorch 2.16 rejects that format. Returns "" for any other error.
    """
    if "zipfile format" not in str(error):
        return ""
    with path.open("rb") as file:
        if _OLD_FORMAT not in file.read(32):
            return ""
    loaded = 'torch.load(sys.argv[1], "cpu", weights_only=False)'
    code = f'import sys, torch; torch.save({loaded}, "converted.pt")'
    return (
        f"{path} has the file format of PyTorch 1.5 and older, which this version cannot load"
        f" safely. If you trust the file, convert it: {system.command('python', '-c', code, path)}"
    )
