"""Pairs images with their depth maps, poses or masks, by name, number or timestamp."""

import re
from collections import defaultdict
from collections.abc import Callable, Sequence
from itertools import pairwise
from pathlib import Path

import numpy as np

from .disk import tell_once
from .photographs import MAP_NAME, name_of

SAME_MOMENT = 0.02  # maximum seconds between paired timestamps, as in the TUM benchmark
STAMP = re.compile(r"(\d+(?:\.\d+)?)\D*$")  # the last number in a name
# The end of a time without its last number: 1709296245_, 20240301_123045_ or 12-30-
_CLOCK = re.compile(r"((?<!\d)1\d{9}|[01]\d\D?\d\d\D?[0-2]\d[0-5]\d[0-5]\d|\d\d\D\d\d)\D$")
_Candidates = list[list[Path]]  # for each image


def pair_with(
    images: Sequence[Path], others: Sequence[Path], limit: float | None = None
) -> list[Path | None]:
    """Returns the matching file in `others` for each image, or None where there is no match.

    Matches by name, by the numbers in the name, or by nearest timestamp, whichever pairs the most.
    limit: maximum time difference in seconds; by default well below the interval between images.
    """
    count = lambda found: sum(map(bool, found))
    best: _Candidates = [[] for _ in images]
    for key in (name_of, lambda path: re.findall(r"\d+", path.stem)):
        best = max(best, _with_key(images, others, key), key=count)
        if count(best) == min(len(images), len(others)) and limit is None:
            return list(map(_choose, images, best))
    timed = _at_time(images, others, limit)
    if count(timed) > count(best):
        tell_once(f"{others[0].parent}: paired with the images by timestamp")
        best = timed
    return list(map(_choose, images, best))


def _choose(image: Path, candidates: list[Path]) -> Path | None:
    """Returns the candidate that is named after its folder, as depth/00_depth.png, or like the
    image, or like no other kind of map. Raises ValueError if several are left.
    """
    if len(candidates) < 2:
        return candidates[0] if candidates else None
    folder = candidates[0].parent.name.lower()
    kind = re.search("depth|mask|pose|colou?r|rgb", folder)
    for is_preferred in (
        lambda path: kind and kind[0] in path.stem.lower(),
        lambda path: path.stem == image.stem,
        lambda path: not MAP_NAME.search(path.stem),
    ):
        candidates = list(filter(is_preferred, candidates)) or candidates
    chosen = candidates[-1]
    for other in candidates:
        if other.stem != chosen.stem:  # equal stems are one file in two formats
            fault = f"both {other.name} and {chosen.name} match {image.name}"
            raise ValueError(f"{chosen.parent}: {fault}: move one kind to another folder")
    return chosen


def _with_key(
    images: Sequence[Path], others: Sequence[Path], key: Callable[[Path], object]
) -> _Candidates:
    """Returns the files with the same `key` for each image; none if two images share a key."""
    found = defaultdict(list)
    for path in others:
        found[str(key(path))].append(path)
    keys = [str(key(path)) for path in images]
    if len(set(keys)) < len(keys):
        return [[] for _ in images]
    return [found[each] for each in keys]


def _at_time(images: Sequence[Path], others: Sequence[Path], limit: float | None) -> _Candidates:
    """Returns for each image the files with the nearest timestamp, if within `limit` seconds."""
    found: _Candidates = [[] for _ in images]
    stamps = [STAMP.search(path.stem) for path in (*images, *others)]
    if not images or not others or not all(stamps):
        return found
    numbers = np.array([float(stamp[1]) for stamp in stamps])
    times = seconds(numbers[: len(images)])
    other_times = seconds(numbers[len(images) :])
    prefixes = [stamp.string[: stamp.start()] for stamp in stamps]
    keys = _group_keys(prefixes[: len(images)], prefixes[len(images) :], times, other_times)
    groups = defaultdict(list)  # {key: indices of images}
    for index, key in enumerate(keys[0]):
        groups[key].append(index)
    if limit is None:
        gaps = np.concatenate([np.diff(np.sort(times[group])) for group in groups.values()])
        spacing = np.median(gaps) if len(gaps) else np.inf
        limit = min(SAME_MOMENT, spacing / 2)
        if not 1e9 < times.max() < 5e9 and not any("." in stamp[1] for stamp in stamps):
            # Integers in an unknown unit. If closely spaced, they are frame numbers, not times
            limit = spacing / 4 if 20 <= spacing < np.inf else 0
    files = defaultdict(lambda: defaultdict(list))  # {key: {time: other files}}
    for key, time, path in zip(keys[1], other_times, others, strict=True):
        files[key][time].append(path)
    for key in groups.keys() & files.keys():
        known = np.array(sorted(files[key]))
        nearest = known[np.searchsorted((known[1:] + known[:-1]) / 2, times[groups[key]])]
        for index, time in zip(groups[key], nearest, strict=True):
            if abs(time - times[index]) < limit:
                found[index] = files[key][time]
    return found


def _group_keys(
    prefixes: list[str], other_prefixes: list[str], times: np.ndarray, other_times: np.ndarray
) -> tuple[list[tuple], list[tuple]]:
    """Returns a key for each image and each other file. Only equal keys have comparable times.

    A name's last number may be just the microseconds of a clock, or start again in each take. The
    key is then what varies before it. prefixes: the names up to their last number.
    """
    one_group = [()] * len(times), [()] * len(other_times)
    if 1e9 < times.max() < 5e9:  # Unix times are complete
        return one_group
    parts = [list(map(_parts_of, names)) for names in (prefixes, other_prefixes)]
    anywhere = [set.union(*side) for side in parts]
    varying = [anywhere[i] - set.intersection(*parts[i]) for i in (0, 1)]
    telling = varying[0] | (varying[1] & anywhere[0])
    keys, other_keys = ([tuple(sorted(it & telling)) for it in side] for side in parts)
    in_order = [sorted(zip(*it, strict=True)) for it in ((keys, times), (other_keys, other_times))]
    restarts = any(b[1] <= a[1] and a[0] != b[0] for side in in_order for a, b in pairwise(side))
    return (keys, other_keys) if restarts or _CLOCK.search(prefixes[0]) else one_group


def _parts_of(prefix: str) -> set[tuple[int, int | str]]:
    """Returns (position from the end, value) for each number in a name, and (0, word)."""
    numbers = re.findall(r"\d+", prefix)
    words = {(0, word) for word in re.findall(r"[^\W\d_]+", prefix)}
    return {*enumerate(map(int, numbers), -len(numbers)), *words}


def seconds(times: np.ndarray) -> np.ndarray:
    """Converts Unix times in nanoseconds (as in ROS), microseconds or milliseconds to seconds."""
    for unit in (1e9, 1e6, 1e3):
        if np.max(times) / unit > 1e8:
            return times / unit
    return times


# ------------------------------------------------------------------------------ released names


def by_key(
    images: Sequence[Path], others: Sequence[Path], key: Callable[[Path], object]
) -> list[Path | None]:
    return list(map(_choose, images, _with_key(images, others, key)))


def by_time(
    images: Sequence[Path], others: Sequence[Path], limit: float | None
) -> list[Path | None]:
    return list(map(_choose, images, _at_time(images, others, limit)))
