"""Point clouds as PLY files."""

from pathlib import Path

import numpy as np


def write_ply(
    path: str | Path,
    points: np.ndarray,
    colors: np.ndarray | None = None,
    normals: np.ndarray | None = None,
) -> None:
    """Write a binary PLY point cloud. points, normals: (N, 3) float; colors: (N, 3) uint8 RGB."""
    parts = [(np.ascontiguousarray(points, "<f4"), "float", ("x", "y", "z"))]
    if normals is not None:
        parts.append((np.ascontiguousarray(normals, "<f4"), "float", ("nx", "ny", "nz")))
    if colors is not None:
        parts.append((np.ascontiguousarray(colors, "u1"), "uchar", ("red", "green", "blue")))
    header = f"ply\nformat binary_little_endian 1.0\nelement vertex {len(points)}\n"
    header += "".join(f"property {kind} {name}\n" for _, kind, names in parts for name in names)
    vertices = np.concatenate([values.view(np.uint8) for values, _, _ in parts], 1)
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    with open(path, "wb") as file:
        file.write(f"{header}end_header\n".encode())
        file.write(vertices.reshape(-1).data)


def masked(mask: np.ndarray, *maps: np.ndarray) -> list[np.ndarray]:
    """Returns `values[mask]` for each map (H, W, 3), 5x faster than boolean indexing.

    mask: (H, W).
    """
    index = np.flatnonzero(mask)
    return [values.reshape(-1, 3).take(index, 0) for values in maps]
