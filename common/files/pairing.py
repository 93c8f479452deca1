"""Pairs images with their depth maps, poses or masks, by name, number or timestamp."""

import re
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np

from .disk import tell_once
from .photographs import name_of

SAME_MOMENT = 0.02  # maximum seconds between paired timestamps, as in the TUM benchmark
STAMP = re.compile(r"(\d+(?:\.\d+)?)\D*$")  # the last number in a name


def pair_with(
    images: Sequence[Path], others: Sequence[Path], limit: float | None = None
) -> list[Path | None]:
    """Returns the matching file in `others` for each image, or None where there is no match.

    Matches by name, by the numbers in the name, or by nearest timestamp, whichever pairs the most.
    limit: maximum time difference in seconds; by default well below the interval between images.
    """
    count = lambda found: sum(path is not None for path in found)
    best: list[Path | None] = [None] * len(images)
    for key in (name_of, lambda path: re.findall(r"\d+", path.stem)):
        best = max(best, by_key(images, others, key), key=count)
        if count(best) == min(len(images), len(others)) and limit is None:
            return best
    timed = by_time(images, others, limit)
    if count(timed) <= count(best):
        return best
    tell_once(f"{others[0].parent}: paired with the images by timestamp")
    return timed


def by_key(
    images: Sequence[Path], others: Sequence[Path], key: Callable[[Path], object]
) -> list[Path | None]:
    """Returns the file with the same `key` for each image; all None if two images share a key."""
    found = {str(key(path)): path for path in others}
    keys = [str(key(path)) for path in images]
    if len(set(keys)) < len(keys):
        return [None] * len(images)
    return [found.get(each) for each in keys]


def by_time(
    images: Sequence[Path], others: Sequence[Path], limit: float | None
) -> list[Path | None]:
    """Returns for each image the file in `others` with the nearest timestamp in its name.

    The entry is None if the two differ by `limit` seconds or more.
    """
    stamps = [STAMP.search(path.stem) for path in (*images, *others)]
    if not images or not others or not all(stamps):
        return [None] * len(images)
    numbers = np.array([float(stamp[1]) for stamp in stamps])
    times = seconds(numbers[: len(images)])
    other_times = seconds(numbers[len(images) :])
    if limit is None:
        spacing = np.median(np.diff(np.sort(times))) if len(times) > 1 else np.inf
        limit = min(SAME_MOMENT, spacing / 2)
        if not 1e9 < times.max() < 5e9 and not any("." in stamp[1] for stamp in stamps):
            # Integers in an unknown unit. If closely spaced, they are frame numbers, not times
            limit = spacing / 4 if 20 <= spacing < np.inf else 0
    order = np.argsort(other_times, kind="stable")
    middles = (other_times[order][1:] + other_times[order][:-1]) / 2
    nearest = order[np.searchsorted(middles, times)]
    is_near = np.abs(other_times[nearest] - times) < limit
    return [others[i] if near else None for i, near in zip(nearest, is_near, strict=True)]


def seconds(times: np.ndarray) -> np.ndarray:
    """Converts Unix times in nanoseconds (as in ROS), microseconds or milliseconds to seconds."""
    for unit in (1e9, 1e6, 1e3):
        if np.max(times) / unit > 1e8:
            return times / unit
    return times
