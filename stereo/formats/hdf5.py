"""The maps of Spring, .dsp5: an array of floats in an HDF5 file."""

import io

import numpy as np

MAX_RATIO = 1100  # compression makes nothing smaller than by this


def decode_hdf5(data: bytes, name: str = "disparity") -> np.ndarray:
    """Bytes of a file -> the array (H, W) of this name, float32 or float64."""
    try:
        import h5py  # which no other data set needs
    except ImportError:
        raise ValueError("HDF5 files need an optional package: pip install h5py") from None

    with h5py.File(io.BytesIO(data), "r") as file:
        if name not in file:
            raise ValueError(f"array '{name}' not found; available: {', '.join(file)}")
        array = file[name]
        if array.ndim != 2 or array.dtype.kind != "f":
            raise ValueError(f"'{name}' contains {array.dtype} of shape {array.shape}, not (H, W)")
        if array.size * array.dtype.itemsize > MAX_RATIO * len(data):
            raise ValueError(f"truncated: {len(data)} bytes for an array of shape {array.shape}")
        return array[()].astype(array.dtype.newbyteorder("="), copy=False)
