"""Tracks as a CSV table, for `infer.py --csv`."""

import csv
from pathlib import Path

import numpy as np


def write_csv(
    path: Path, tracks: np.ndarray, visible: np.ndarray, times: np.ndarray | None = None
) -> None:
    """Write one row per frame and point, both counted from 0. tracks: (T, N, 2) in pixels, NaN
    where a point was not tracked, which gives no row. visible: (T, N) bool, written as 1 or 0.
    times: (T,) in seconds, for a last column.
    """
    with open(path, "w", newline="", encoding="utf-8") as file:
        table = csv.writer(file)
        table.writerow(["frame", "point", "x", "y", "visible"] + ["time"] * (times is not None))
        for frame, positions in enumerate(tracks):
            time = [] if times is None else [f"{times[frame]:.6f}"]
            for point in np.flatnonzero(np.isfinite(positions).all(-1)):
                x, y = positions[point]
                is_visible = int(visible[frame, point])
                table.writerow([frame, point, f"{x:.4f}", f"{y:.4f}", is_visible, *time])
