"""Adapts the samples of your own sequences to how far their camera moves."""

from collections.abc import Callable
from contextlib import suppress
from functools import cache

import numpy as np

from common.files.disk import tell_once

from .nets.views import overlapping
from .sampling import Reader, nearest_unused
from .user_data import LostPose

_View = dict[str, np.ndarray]
_NEARBY = 32  # frames that are tried in place of one whose pose is lost
_PROBES = 5  # poses that measure the motion of a sequence
_STILL = 0.02  # a camera stands still below this fraction of its sequence's speed


def overlapping_frames(
    reader: Reader, item: int, frames: list[int], usable: list[int], view: Callable[[int], _View]
) -> tuple[list[int], Callable[[int], _View]]:
    """Moves frames together where their views share no points: see `overlapping`.

    Returns the frames, and a replacement for `view` that reuses the views that were read.
    """
    ready: dict[int, _View] = {}

    def view_of(index: int) -> _View:
        if usable[index] not in ready:
            ready[usable[index]] = view(usable[index])
        return ready[usable[index]]

    @cache
    def pose_of(index: int) -> np.ndarray | None:
        with suppress(LostPose):
            pose = reader.stored_pose(item, usable[index])
            return view_of(index)["poses"] if pose is None else pose
        tell_once(f"{reader.root}: skipping frames whose pose is not finite")
        return None

    with suppress(OSError, ValueError):  # the caller meets the fault again, and handles it
        indices = [usable.index(frame) for frame in frames]
        for place, index in enumerate(indices):
            if pose_of(index) is None:
                nearby = nearest_unused(index, [*range(len(usable))], indices)[:_NEARBY]
                indices[place] = next((it for it in nearby if pose_of(it) is not None), index)
        indices, _ = overlapping(indices, view_of, pose_of)
        frames = [usable[index] for index in indices]
    return frames, lambda frame: ready.pop(frame, None) or view(frame)


def stands_still(reader: Reader, item: int, frames: list[int], poses: np.ndarray) -> bool:
    """Whether the poses (N, 4, 4) of these frames differ only by jitter, as when a car waits.

    Without depth, the loss scales translations to a unit spread, which would magnify the jitter.
    """
    if np.ptp(poses[:, :3, :3], axis=0).max() > 0.02:  # about a degree
        return False
    usable = reader.numbers(item)
    places = []
    for index in np.linspace(0, len(usable) - 1, _PROBES).astype(int):
        with suppress(OSError, ValueError):
            pose = reader.stored_pose(item, usable[index])
            pose = reader.read(item, usable[index]).pose if pose is None else pose
            places.append(pose[:3, 3])
    way = np.linalg.norm(np.diff(np.reshape(places, (-1, 3)), axis=0), axis=1).sum()
    expected = way * (max(frames) - min(frames)) / (usable[-1] - usable[0])
    return bool(np.linalg.norm(np.ptp(poses[:, :3, 3], axis=0)) < _STILL * expected)
