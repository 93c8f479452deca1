"""Loads `torch.save` files with `weights_only=True` on every supported PyTorch version.

Before PyTorch 2.6, a crafted file can still run code (CVE-2025-32434). On those versions, only the
PUBLISHED networks may be downloaded in this format, and the first local file triggers a warning.
nets/pretrained.py in each folder does the same for plain.py.
"""

import argparse
import codecs
import os
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import numpy as np
import torch

from ..runtime import shell
from .disk import tell_once

# The networks in the README's table
PUBLISHED = ("ZhengGuangze/LBM", "yyfz233/Pi3", "yyfz233/Pi3X", "Ruicheng/moge-vitl")
PUBLISHED += ("Ruicheng/moge-2-vitl", *(f"Ruicheng/moge-2-vit{size}-normal" for size in "sbl"))
PUBLISHED += ("flamehaze1115/wonder3d-v1.0", "lambdalabs/sd-image-variations-diffusers")
RISK = "PyTorch before 2.6 can run code from a pickle file (CVE-2025-32434)"
_OLD_FORMAT = bytes.fromhex("8a0a6cfc9c46f9206aa85019")  # magic number of the pre-1.6 format
_trusted: list[Path] = []
_is_quiet = False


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


def is_safe() -> bool:
    return torch.__version__ >= "2.6"


def may_download(repository: str, file: str, revision: str | None = None) -> bool:
    """Whether `file` is safe to download and load.

    A PUBLISHED repository is trusted only at its main revision: anybody can open a pull request.
    """
    is_published = repository in PUBLISHED and revision in (None, "main")
    return is_safe() or is_published or file.endswith((".safetensors", ".json"))


def trust(path: Path) -> None:
    """Suppresses the pickle warning for the file `path`, or for all files in the folder `path`."""
    _trusted.append(path.resolve())


def stop_warning() -> None:
    """Disables the pickle warning. A resumed run reads only its own files and initial weights."""
    global _is_quiet
    _is_quiet = True


def load(path: str | Path, mmap: bool = False) -> Any:
    """Loads a file onto the CPU, allowing only tensors, plain values and the HARMLESS types."""
    if is_safe():
        allowed = torch.serialization.safe_globals(HARMLESS)
    else:
        _warn(Path(path))
        allowed = nullcontext()  # PyTorch 2.4 can only allow these types permanently
        known = torch.serialization.get_safe_globals()
        torch.serialization.add_safe_globals([it for it in HARMLESS if it not in known])
    with allowed:
        return torch.load(path, map_location="cpu", weights_only=True, mmap=mmap)


def _warn(path: Path) -> None:
    if _is_quiet or any(map(path.resolve().is_relative_to, _trusted)):
        return
    stop_warning()
    if os.environ.get("RANK", "0") == "0":
        tell_once(f"WARNING: {path}: {RISK}: load only files that you trust, or upgrade PyTorch")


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
        f" safely. If you trust the file, convert it: {shell.command('python', '-c', code, path)}"
    )
