"""Point clouds as PLY files."""

from pathlib import Path

import numpy as np

from .disk import write_bytes


def write_ply(
    path: str | Path,
    points: np.ndarray,
    colors: np.ndarray | None = None,
    normals: np.ndarray | None = None,
) -> None:
    """Write a binary PLY point cloud. points, normals: (N, 3) float; colors: (N, 3) uint8 RGB."""
    columns = dict(zip("xyz", np.asarray(points, "<f4").T, strict=True))
    header = f"ply\nformat binary_little_endian 1.0\nelement vertex {len(points)}\n"
    if normals is not None:
        columns |= zip(("nx", "ny", "nz"), np.asarray(normals, "<f4").T, strict=True)
    if colors is not None:
        columns |= zip(("red", "green", "blue"), np.asarray(colors, "u1").T, strict=True)
    for name, column in columns.items():
        header += f"property {'uchar' if column.dtype == np.uint8 else 'float'} {name}\n"
    vertices = np.rec.fromarrays(list(columns.values()), names=list(columns))  # type: ignore
    write_bytes(path, header.encode(), b"end_header\n", vertices.tobytes())
