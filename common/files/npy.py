"""Reads untrusted .npy files safely, and writes NumPy files atomically."""

import io
from collections.abc import Callable
from pathlib import Path

import numpy as np

from . import storage
from .disk import write_whole


def load_npy(path: str | Path, load_objects: Callable | None = None) -> np.ndarray:
    """Reads the array in a .npy file.

    An array of Python objects is read by `load_objects(path, file)`, or raises ValueError if that
    is None.
    """
    file = io.BytesIO(storage.read_bytes(path))
    with storage.blame(path, "not a readable npy file"):
        version, _ = np.lib.format.read_magic(file)
        *_, dtype = getattr(np.lib.format, f"read_array_header_{version}_0")(file)
        if not dtype.hasobject:
            file.seek(0)
            array = np.lib.format.read_array(file)
            if file.read(1):
                raise ValueError("it is longer than its header says")
            return array
    if load_objects is None:
        raise ValueError(f"{path}: refused because it contains Python objects, not numbers")
    return load_objects(path, file)


def write_arrays(path: Path, save: Callable, *array: np.ndarray, **arrays: np.ndarray) -> None:
    """Writes arrays to `path` atomically. save: `np.save` or `np.savez`."""
    file = io.BytesIO()
    save(file, *array, **arrays)
    write_whole(path, [file.getbuffer()])
