"""Tracks of a whole video as arrays, and the points that they start from.

The networks follow points from frame to frame. This file collects what they find.
"""

import tempfile
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import ArrayLike
from torch import Tensor

from .host import as_array, image_tensor

_BLOCK = 64  # frames whose results are copied from the device together
_Found = dict[str, np.ndarray]  # see `track`


class Tracks:
    """Collects what `LBM.follow` finds for queries (N, 3), in no more memory than the result takes
    if the video has the expected `length`. The device is waited for once in _BLOCK frames.
    """

    def __init__(self, queries: np.ndarray, length: int = 0):
        self.born = queries[:, 0]
        self.count = 0  # frames in `arrays`
        self.block: Tensor | None = None  # (_BLOCK, N, 4) on the device
        self.waiting = 0  # frames in it
        shape = (length, len(queries))
        self.arrays: dict[str, np.ndarray] = {"tracks": np.empty((*shape, 2), np.float32)}
        self.arrays["visible"] = np.empty(shape, bool)
        self.arrays["uncertainty"] = np.empty(shape, np.float32)

    def add(self, out: dict[str, Tensor]) -> None:
        if self.block is None:  # small tensors, kept one by one, would scatter free memory
            self.block = torch.empty(_BLOCK, len(self.born), 4, device=out["points"].device)
        row = self.block[self.waiting]
        row[:, :2] = out["points"][0]
        row[:, 2] = out["visible"][0]
        row[:, 3] = out["uncertainty"][0]
        self.waiting += 1
        if self.waiting == _BLOCK:
            self._fetch()

    def result(self) -> _Found:
        """What `track` returns, for the frames so far."""
        self._fetch()
        return {name: values[: self.count] for name, values in self.arrays.items()}

    def _fetch(self) -> None:
        if self.block is None:
            return
        start, stop = self.count, self.count + self.waiting
        block = self.block[: self.waiting].cpu().numpy()
        block[np.arange(start, stop)[:, None] < self.born] = np.nan
        block[~np.isfinite(block).all(-1)] = np.nan  # so a failed point is not visible either
        new = block[..., :2], block[..., 2] > 0, block[..., 3]
        for (name, values), part in zip(self.arrays.items(), new, strict=True):
            if stop > len(values):
                grown = np.empty((2 * stop, *values.shape[1:]), values.dtype)
                grown[:start] = values[:start]
                self.arrays[name] = grown
            self.arrays[name][start:stop] = part
        self.count, self.waiting = stop, 0


def track(
    model: Any,
    frames: Iterable[np.ndarray],
    queries: np.ndarray,
    spatial_penalty: float | None = None,
    found: Tracks | None = None,
) -> _Found:
    """Follow points (N, 3) float32 (frame, x, y) through frames (H, W, 3) uint8. Returns "tracks"
    (T, N, 2) in pixels, "visible" (T, N) bool and "uncertainty" (T, N), NaN before the query.
    model: an `LBM`, or an ONNX file of one. found: collects them, and so still has them after an
    interruption.
    """
    found = found or Tracks(queries)
    images = (image_tensor(frame, model.device)[None] for frame in frames)
    points = torch.from_numpy(queries)[None].to(model.device)
    for out in model.follow(images, points, spatial_penalty):
        found.add(out)
    return found.result()


def track_backward(
    follow_back: Callable[[int, np.ndarray], _Found], queries: np.ndarray, found: _Found
) -> None:
    """Fill in the frames before each query in `found`, the result of `track`.
    follow_back(count, queries) tracks through the first `count` frames, the last one first.
    """
    late = np.flatnonzero((queries[:, 0] > 0) & (queries[:, 0] < len(found["tracks"])))
    if not len(late):
        return
    mirrored = queries[late]
    last = int(mirrored[:, 0].max())
    mirrored[:, 0] = last - mirrored[:, 0]
    earlier = follow_back(last + 1, mirrored)
    for frame in range(last):
        before = np.flatnonzero(frame < queries[late, 0])
        for name, values in earlier.items():
            found[name][frame, late[before]] = values[last - frame, before]


def track_both_ways(
    follow: Callable[[Iterable[np.ndarray], np.ndarray], _Found],
    frames: Iterable[np.ndarray],
    queries: np.ndarray,
) -> _Found:
    """follow(frames, queries) and `track_backward`, for frames that can be read only once."""
    last = queries[:, 0].max(initial=0)
    with tempfile.TemporaryDirectory() as folder:

        def forwards() -> Iterator[np.ndarray]:
            for number, frame in enumerate(frames):
                if number <= last:
                    np.save(Path(folder, f"{number}.npy"), _frame_array(frame))
                yield frame

        def follow_back(count: int, points: np.ndarray) -> _Found:
            files = (Path(folder, f"{number}.npy") for number in reversed(range(count)))
            return follow(map(np.load, files), points)

        found = follow(forwards(), queries)
        track_backward(follow_back, queries, found)
    return found


def _frame_array(frame: np.ndarray | Tensor) -> np.ndarray:
    """A frame as an array (H, W, 3) in 0..255, without rounding."""
    if isinstance(frame, Tensor):
        return image_tensor(frame, torch.device("cpu")).permute(1, 2, 0).numpy()
    return as_array(frame)


def check_points(points: ArrayLike, height: int, width: int) -> None:
    """ValueError where points are no (N, 3) rows of frame, x, y in the pixels of such frames."""
    points = np.asarray(points, np.float64)
    if points.ndim != 2 or points.shape[1] != 3:
        raise ValueError(f"points have shape {points.shape}, expected (N, 3): frame, x, y")
    times, places = points[:, 0], points[:, 1:]
    is_whole = np.isfinite(times) & (times == np.floor(times))
    if not is_whole.all():
        raise ValueError(f"the first column must contain frame numbers, not {times[~is_whole][0]}")
    if (times < 0).any():
        raise ValueError(f"frame {times.min():.0f} is outside the video")
    check_places(torch.from_numpy(places.copy()), height, width, is_strict=True)


def check_places(places: Tensor, height: int, width: int, is_strict: bool = False) -> None:
    """ValueError if places (..., 2) are no pixels (x, y) of such frames.

    Rough labels, and points that a tracker has found, can lie outside. Unless `is_strict`, they may
    do so by 5 % of the frame, and a fifth of them by more.
    """
    points = np.reshape(places.tolist(), (-1, 2))
    size = np.array([width, height])
    slack = 0 if is_strict else 0.05 * size
    inside = ((points >= -0.5 - slack) & (points <= size + slack)).all(1)  # pixel 0 begins at -0.5
    if (~inside).sum() > (0 if is_strict else len(points) / 5):
        x, y = points[~inside][0]
        raise ValueError(f"point (x {x:g}, y {y:g}) lies outside the {width}x{height} frames")
    if len(points) and points.max() <= 1 and (points % 1).any():
        raise ValueError("the coordinates are normalised, expected pixels")


def point_grid(count: int, height: int, width: int) -> Tensor:
    """count x count points (1, count^2, 2) as (x, y) px, x fastest, with a margin of width / 64."""
    margin = min(width / 64, height / 4)  # the latter in a narrow strip
    x = torch.linspace(margin, width - margin, count)
    y = torch.linspace(margin, height - margin, count)
    return torch.cartesian_prod(y, x).flip(-1)[None]
