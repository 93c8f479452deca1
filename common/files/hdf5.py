"""Arrays of floats in HDF5 files, as in Spring and Hypersim."""

import io
from typing import Any

import numpy as np

MAX_RATIO = 1100  # no compression in HDF5 reaches this ratio
NEEDS_H5PY = "HDF5 files need an optional package: pip install h5py"


def decode_floats(data: bytes, name: str, axes: str = "HW") -> np.ndarray:
    """The array `name` in the bytes of a file. axes: a letter or digit for each of its axes."""
    try:
        import h5py  # which few data sets need
    except ImportError:
        raise ValueError(NEEDS_H5PY) from None

    with h5py.File(io.BytesIO(data), "r") as file:
        if name not in file:
            raise ValueError(f"array '{name}' not found; available: {', '.join(file)}")
        array: Any = file[name]
        if array.ndim != len(axes) or array.dtype.kind != "f":
            found = f"{array.dtype} of shape {array.shape}"
            raise ValueError(f"'{name}' contains {found}, not ({', '.join(axes)})")
        if array.size * array.dtype.itemsize > MAX_RATIO * len(data):
            raise ValueError(f"truncated: {len(data)} bytes for an array of shape {array.shape}")
        return array[()].astype(array.dtype.newbyteorder("="), copy=False)
