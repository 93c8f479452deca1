"""A digest of initial weights, to notice that their file has been replaced."""

import hashlib
from pathlib import Path

import torch

from ..weights import read_tensors
from . import hub
from .find import find_weights


def weights_digest(name: str | Path) -> str:
    """A digest of the tensors of `name`, or "" if it is no readable file. Downloads nothing."""
    digest = hashlib.sha256()
    try:
        files = _files_of(name)
        for file in files:
            tensors, _ = read_tensors(file)
            for key in sorted(tensors):
                digest.update(key.encode())
                digest.update(tensors[key].detach().reshape(-1).view(torch.uint8).numpy().data)
    except (OSError, ValueError):  # if the run needs this file, loading it reports the error
        return ""
    return digest.hexdigest()[:16] if files else ""


def _files_of(name: str | Path) -> list[Path]:
    if hub.is_name(name):
        cached = hub.find_cached(str(name))
        return [cached] if cached else []
    try:
        return [find_weights(name)]
    except (FileNotFoundError, ValueError):  # perhaps a folder with one or several networks
        inner = sorted(path for end in hub.ENDINGS for path in Path(name).glob(f"*/*{end}"))
        return inner or sorted(path for end in hub.ENDINGS for path in Path(name).glob(f"*{end}"))
