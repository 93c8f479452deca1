"""Tracks as a CSV table, for `infer.py --csv`."""

import csv
from pathlib import Path

import numpy as np

from common.tools.inference import progress


def write_csv(
    path: Path, tracks: np.ndarray, visible: np.ndarray, times: np.ndarray | None = None
) -> None:
    """Writes one row per frame and point, both indexed from 0.

    tracks: (T, N, 2) in pixels. Untracked points are NaN and get no row.
    visible: (T, N) bool, written as 1 or 0.
    times: (T,) in seconds, written as an extra last column.
    """
    with open(path, "w", newline="", encoding="utf-8") as file:
        table = csv.writer(file)
        table.writerow(["frame", "point", "x", "y", "visible"] + ["time"] * (times is not None))
        for frame, positions in enumerate(progress(tracks, path.name, len(tracks), "frame")):
            time = [] if times is None else [f"{times[frame]:.6f}"]
            points = np.flatnonzero(np.isfinite(positions).all(-1))
            columns = points.tolist(), positions[points].tolist(), visible[frame, points].tolist()
            for point, (x, y), is_visible in zip(*columns, strict=True):
                table.writerow([frame, point, f"{x:.4f}", f"{y:.4f}", int(is_visible), *time])
