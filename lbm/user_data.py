"""Defines `Clip`, a whole clip before augmentation, and reads clips from a class FILE.py:NAME.

Each item of the class is a dict of arrays or tensors. T (frames) and N (points) may vary by item.

    video          (T, H, W, 3) RGB in 0..255
    tracks         (T, N, 2) x and y in pixels, with pixel centres at whole numbers; NaN: unknown
    visible        (T, N) bool, or COCO's flags: 2 visible, 1 hidden, 0 unknown
    valid_mask     optional, (T, N) bool: False where both position and visibility are ignored
    known          optional, (T, N) bool: False where the visibility is unknown, as in frames
                   without labels
    pixel_center   optional, 0.5 if pixel centres are at half-integers, as in Kubric's files

Extra arrays of shape (N, ...) or (T, N, ...) are indexed by the selected points and frames. Other
values are passed on unchanged. If these include arrays, the sample also gets `frame_numbers`, the
indices of its frames.

Per-point arrays are 0 where the batch's `valid` is false. With `model.in_channels=4`, `video` has
an extra input such as depth, also in 0..255. Such a network runs in train.py, eval.py,
`model.inference` and `Tracker`; infer.py and `model.infer` take RGB only.
"""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from common.data import Loose
from common.items import Form, Item
from common.user_data import UserSet

from .readers import read_flags, refuse_key_frames, with_places

_Axes = tuple[str, ...]
_PER_FRAME: _Axes = ("T",)
_PER_POINT: _Axes = ("N",)
_PER_FRAME_AND_POINT: _Axes = ("T", "N")
_RESERVED = ("queries", "valid", "train_visibility")  # batch keys that an item must not use


class Clip(NamedTuple):
    """A video clip of T frames with the tracks of P points."""

    where: str | Path  # identifies the clip in error messages
    coords: np.ndarray  # (P, T, 2) float32 pixels (x, y), with pixel centres at half-integers
    hidden: np.ndarray  # (P, T) bool
    known: np.ndarray  # (P, T) bool: whether `hidden` is known
    frames: Callable[[int, int], np.ndarray]  # (first, count) -> up to (count, H, W, C) uint8
    further: Mapping[str, tuple[_Axes, Any]] = {}  # extra keys: {key: (leading axes, value)}

    def select(self, frames: slice, points: np.ndarray, padding: int = 0) -> dict[str, Any]:
        """Indexes the user's extra arrays by `frames` and `points`, and returns them by key.

        padding: the number of all-zero points to append to each per-point array.
        """
        selected = {}
        for key, (axes, value) in self.further.items():
            if "T" in axes:
                value = value[frames]
            if "N" in axes:
                axis = axes.index("N")
                widths = [(0, 0)] * value.ndim
                widths[axis] = (0, padding)
                value = np.pad(value.take(points, axis), widths)
            selected[key] = value
        return selected


class ClassClips:
    """The clips of a user's data set class, FILE.py:NAME.

    The constructor reads a few clips, so that errors show up early.
    channels: channels per frame; 4 if the network has an extra input channel.
    """

    def __init__(self, path: str | Path, channels: int = 3) -> None:
        self.items = UserSet(path)
        self.names = self.items.names
        self.channels = channels
        self._axes: dict[str, _Axes] = {}  # leading axes of each extra key

        # The clip with the most points decides: with 3 points, a (3, 3) matrix looks per-point
        probed = sorted(self.items.probe(self._axes_in), key=lambda it: it[0])
        for _, axes in probed:
            self._axes |= axes
        if any(axes != self._axes for _, axes in probed):
            self.items.probe(self._axes_in)

    def _axes_in(self, index: int) -> tuple[int, dict[str, _Axes]]:
        """Returns the number of points of a clip, and the leading axes of its extra keys."""
        clip = self.open(str(index))
        return len(clip.coords), {key: axes for key, (axes, _) in clip.further.items()}

    def where(self, name: str) -> str:
        return self.items.where(int(name))

    def open(self, name: str) -> Clip:
        """Reads a clip. If it is invalid, raises ValueError with the class, index and key."""
        item = self.items.item(int(name))
        video = item.image("video", ("T",), self.channels)
        tracks = item.array("tracks", ("T", "N", 2), np.float32)
        visible, known = with_places(tracks, *_flags_of(item))
        if "known" not in item and not item.understood:
            refuse_key_frames(item.where, tracks, visible, known)
        places = tracks[visible]
        if places.size and np.abs(places).max() <= 1 and (places % 1).any():
            raise item.mistake("tracks", "has fractions of the width and height", "pixels")
        center = item.value("pixel_center", 0)
        if not isinstance(center, int | float) or center not in (0, 0.5):
            raise item.mistake("pixel_center", f"is {center}", "0 or 0.5")
        tracks = np.where(np.isfinite(tracks), tracks, 0) + np.float32(0.5 - center)

        def frames(first: int, count: int) -> np.ndarray:
            return video[first : first + count]

        further = self._further_of(item)
        return Clip(item.where, tracks.swapaxes(0, 1), ~visible.T, known.T, frames, further)

    def _further_of(self, item: Item) -> dict[str, tuple[_Axes, Any]]:
        following, others = item.further(_RESERVED, [_PER_FRAME_AND_POINT, _PER_POINT])
        forms = item.forms or {}
        further: dict[str, tuple[_Axes, Any]] = {}
        for key, value in (following | others).items():
            found = tuple(size for size in forms[key].shape if isinstance(size, str))
            axes = self._axes.get(key, found)
            lengths = tuple(item.sizes[size] for size in axes)
            if axes and forms[key].dtype is None:
                raise item.mistake(key, "is not a numeric array", "one, as in other clips")
            if axes and value.shape[: len(axes)] != lengths:
                expected = f"a shape starting ({', '.join(axes)}) = {lengths} as in 'tracks'"
                raise item.mistake(key, f"has shape {value.shape}", expected)
            if key in following and not axes:
                value = value.view(Loose)
            further[key] = axes, value
        has_arrays = any(isinstance(it, Loose) and it.ndim for _, it in further.values())
        if has_arrays and item.add("frame_numbers", Form(_PER_FRAME, np.dtype(np.int64))):
            further["frame_numbers"] = _PER_FRAME, np.arange(item.sizes["T"], dtype=np.int64)
        if item.path != item.where:
            further["path"] = (), item.path
        return further


def _flags_of(item: Item) -> tuple[np.ndarray, np.ndarray]:
    """Returns the masks (visible, known) of an item, both (T, N) bool."""
    flags = item.array("visible", ("T", "N"), np.float32)
    if not np.isin(flags, (0, 1, 2)).all():
        expected = "booleans (threshold any scores, e.g. likelihood > 0.6)"
        raise item.mistake("visible", "has values other than 0, 1 and 2", expected)
    visible, known = read_flags(Path(item.where), flags)
    if "known" in item:
        known = item.array("known", ("T", "N"), bool)
    valid = item.valid("tracks", ("T", "N"))
    if valid is not None:
        visible &= valid
        known &= valid
    return visible, known
