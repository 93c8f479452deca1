"""Reader for your own data set class, FILE.py:NAME.

An item is a sequence of frames: a list, or any object that has a length and returns a frame when
indexed. A frame is a dict:

image        (H, W, 3) RGB in 0..255; frames may differ in size
depth        (H, W) in the unit of `depth_scale`; by default, floats are metres and whole numbers
             millimetres. 0, negative, NaN: unknown
intrinsics   (3, 3) or fx fy cx cy, in pixels whose centres are at whole numbers
pose         (4, 4) or (3, 4), camera to world, OpenCV's axes

Optional keys:

valid_mask   (H, W), false where the depth is to be ignored. Alias: `mask`
sky          (H, W), true where the depth is ignored and the confidence is trained towards 0
has_depth    if false, `depth` is not needed and only the cameras are trained
has_normals  whether the depth is used to supervise normals
is_metric    whether the depth is in metres. Alias: `in_metres`

The last three flags default to true and must be the same in all frames of a sequence. Pi3X learns
metres, so it requires `is_metric` beside float depth. All other keys go into the batch, and arrays
of the image's size are cropped like the image. Frames whose pose is not finite are skipped.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median_low
from typing import Any

import numpy as np

from common.errors import a_type
from common.files.depth import check_scale
from common.items import Item, Mistake
from common.rgbd.consistency import WIDEST, field_of_view
from common.rgbd.frames import Frame
from common.user_data import UserSet

from . import sampling
from .layouts.folder import FOLDER_OPTIONS, check_form, to_opencv, without_scale
from .sampling import BATCH_KEYS, LostPose

_FLAGS = ("has_depth", "has_normals", "in_metres")
_UNSET = {"mask_bg": "rand", "frame_window": 80}  # non-null defaults of options for file readers


class LabelledFrame(Frame):
    """A frame with the user's extra keys."""

    maps: dict[str, np.ndarray]  # (H, W, ...)
    others: dict[str, Any]


class UserClass(sampling.Reader):
    """Reader for the sequences of FILE.py:NAME.

    kind: the name of the data set's config section, for messages.
    for_files: options that apply only to file readers. Setting one raises ValueError.
    The other arguments are as in `RGBDFolder`.
    """

    choose = staticmethod(sampling.video_frames)
    is_own = True

    def __init__(
        self,
        root: str | Path,
        kind: str = "folder",
        depth_scale: float | None = None,
        pose_scale: float = 1.0,
        poses: str = "camera_to_world",
        axes: str = "opencv",
        half_pixel: bool = False,
        z_far: float | None = None,
        has_normals: bool | None = True,
        **for_files: object,
    ) -> None:
        for name, value in for_files.items():
            if value is not None and value != _UNSET.get(name):
                raise ValueError(f"{root}: `{name}` applies to files, not to a class: remove it")
        check_form(poses, axes)
        if depth_scale is not None:
            check_scale(depth_scale)
        self.depth_scale = depth_scale
        self.pose_scale = pose_scale
        self.poses = poses
        self.axes = axes
        self.half_pixel = half_pixel
        self.z_far = z_far
        self.has_normals = has_normals is not False
        self.kind = kind
        self.settable = FOLDER_OPTIONS if kind == "folder" else ()
        self.root = Path(root)
        self.left_out = ""
        self.assumes_metres = False  # a frame has had float depth, and has not stated its unit
        self.source = UserSet(root)
        self.indices: Sequence[int] = range(len(self.source))  # indices into the user's data set
        self._flags: tuple[int, dict[str, bool]] = (-1, {})  # (item, flags) of the last frame read
        self._lengths: dict[int, int] = {}  # {user's index: frame count} of the probed sequences
        self.probed = self.source.probe(self._probe)  # flags per probed sequence

    def _probe(self, item: int) -> dict[str, bool]:
        count = self.source.frame_count(item)
        if count < 2:
            raise ValueError(f"{self.source.where(item)} needs at least 2 frames, has {count}")
        ends = [self._first_posed(item, order) for order in (range(count), range(count)[::-1])]
        check_same_keys(self.source.where(item), [end.maps | end.others for end in ends])
        self._lengths[item] = count
        return self._flags[1]

    def _first_posed(self, item: int, numbers: range) -> LabelledFrame:
        for number in numbers:
            with suppress(LostPose):
                return self.frame(item, number)
        raise ValueError(f"{self.source.where(item)}: 'pose' is not finite in any frame")

    def __len__(self) -> int:
        return len(self.indices)

    @property
    def user_set(self) -> UserSet:
        return self.source

    @property
    def sequences(self) -> "_Places":  # pyright: ignore[reportIncompatibleVariableOverride]
        return _Places(self.source, self.indices)

    def keep(self, items: list[int]) -> None:
        self.indices = [self.indices[item] for item in items]
        self._flags = (-1, {})

    def name(self, item: int) -> str:
        return str(self.indices[item])

    def usable(self, item: int) -> list[int]:
        return list(range(self.source.frame_count(self.indices[item])))

    def with_poses(self, item: int, frames: Iterable[int]) -> Iterator[int]:
        for number in frames:
            try:
                _pose_of(*self.source.frames(self.indices[item], [number]))
            except LostPose:
                continue
            except ValueError:  # other errors are reported when the frame is used
                pass
            yield number

    def draw(self, rng: np.random.Generator, item: int, usable: list[int], count: int) -> list[int]:
        frames = super().draw(rng, item, usable, count)
        return sampling.without_repeats(frames, usable)

    def likely_lengths(self) -> list[int]:
        """Estimates each sequence's frame count without reading any more data.

        Sequences that were not probed get the median count of the probed ones.
        """
        usual = median_low(self._lengths.values())
        return [self._lengths.get(index, usual) for index in self.indices]

    def has_depth(self, item: int) -> bool:
        return self._flag(item, "has_depth")

    def depth_flags(self) -> list[bool]:
        """Returns `has_depth` for only the few sequences that the constructor has read."""
        return [flags["has_depth"] for flags in self.probed]

    def with_normals(self, item: int) -> bool:
        return bool(self.has_normals) and self._flag(item, "has_normals")

    def in_metres(self, item: int) -> bool:
        return self._flag(item, "in_metres") if self.metres is None else self.metres

    def has_metres(self) -> bool:
        """Whether any of the few sequences that the constructor has read has depth in metres."""
        with_depth = [flags for flags in self.probed if flags["has_depth"]]
        if self.metres is None:
            return any(flags["in_metres"] for flags in with_depth)
        return self.metres and bool(with_depth)

    def lacks_metres(self) -> bool:
        """Judges by only the few sequences that the constructor has read."""
        metric = [it["has_depth"] and (self.metres or it["in_metres"]) for it in self.probed]
        return self.metres is False or not all(metric)

    def _flag(self, item: int, name: str) -> bool:
        last, flags = self._flags
        if last != item:
            (first,) = self.source.frames(self.indices[item], [0])
            flags = _flags_of(first)
        return flags[name]

    def frame(self, item: int, number: int) -> LabelledFrame:
        (values,) = self.source.frames(self.indices[item], [number])
        flags = _flags_of(values)
        image = values.image("image")
        depth = _depth_of(values, flags["has_depth"])
        is_stated = "is_metric" in values or "in_metres" in values or self.depth_scale
        if flags["has_depth"] and depth.dtype.kind == "f" and not is_stated:
            self.assumes_metres = True
        intrinsics = _intrinsics_of(values)
        if self.half_pixel:
            intrinsics[:2, 2] -= 0.5
        pose = without_scale(to_opencv(_pose_of(values), self.poses, self.axes), self.root)
        pose[:3, 3] /= self.pose_scale
        frame = LabelledFrame(image, depth, intrinsics, pose)
        frame.maps, frame.others = values.further(BATCH_KEYS, follow=[("H", "W")])
        if "sky" in values:
            frame.maps["sky"] = values.array("sky", ("H", "W"), bool)
            depth[frame.maps["sky"]] = 0  # such as a renderer's far plane
        self._flags = (item, flags)
        return frame


class _Places:
    """A lazy list of the sequences' locations, for messages."""

    def __init__(self, source: UserSet, indices: Sequence[int]) -> None:
        self._source = source
        self._indices = indices

    def __len__(self) -> int:
        return len(self._indices)

    def __getitem__(self, item: int) -> str:
        return self._source.where(self._indices[item])


def check_same_keys(where: object, frames: Sequence[dict[str, Any]]) -> None:
    """Raises `Mistake` if some frames of a sequence have a key that others lack."""
    for frame in frames:
        for key in sorted(frame.keys() ^ frames[0].keys()):
            remedy = "fill it there with a value that the loss ignores"
            raise Mistake(f"{where}: '{key}' is missing from some frames: {remedy}")


def _flags_of(values: Item) -> dict[str, bool]:
    flags = {name: values.value(name, True) for name in _FLAGS}
    for name, flag in flags.items():
        if not np.isscalar(flag) or flag not in (0, 1):
            raise values.mistake(name, f"is {a_type(flag)}", "True or False")
    is_metric = None if "in_metres" in values else values.shared("is_metric")
    if is_metric is not None:
        flags["in_metres"] = is_metric
    return {name: bool(flag) for name, flag in flags.items()}


def _depth_of(values: Item, has_depth: bool) -> np.ndarray:
    """Returns a frame's depth (H, W), with 0 outside its valid mask.

    The dtype is kept, because it determines the default unit.
    """
    stored = values.value("depth")
    size = (values.sizes["H"], values.sizes["W"])
    depth = np.zeros(size, np.float32)
    if has_depth:
        dtype = np.float32 if isinstance(stored, list) else np.asarray(stored).dtype
        depth = values.array("depth", ("H", "W"), dtype)
    if "mask" in values:
        depth[~values.array("mask", ("H", "W"), bool)] = 0
    valid = values.valid("depth", ("H", "W"))
    if valid is not None:
        depth[~valid] = 0
    return depth


def _intrinsics_of(values: Item) -> np.ndarray:
    if _length_of(values, "intrinsics") == 4:
        if np.size(values.value("intrinsics")[0]) == 4:
            expected = "(3, 3), such as K[:3, :3], or fx fy cx cy"
            raise values.mistake("intrinsics", "has shape (4, 4)", expected)
        fx, fy, cx, cy = values.array("intrinsics", (4,), float)
        K = np.array([[fx, 0, cx], [0, fy, cy], [0, 0, 1]])
    else:
        K = values.array("intrinsics", (3, 3), float)
    if not np.allclose(K[2], (0, 0, 1)):
        raise values.mistake("intrinsics", f"has the last row {K[2].tolist()}", "0 0 1")
    focal = f"has focal lengths fx {K[0, 0]:.4g} and fy {K[1, 1]:.4g}"
    if not np.isfinite(K).all() or K[0, 0] <= 0 or K[1, 1] == 0:
        expected = "[[fx, 0, cx], [0, fy, cy], [0, 0, 1]]; do not transpose portrait images"
        raise values.mistake("intrinsics", focal, expected)
    width, height = values.sizes["W"], values.sizes["H"]
    if not (1 < K[0, 2] < width and 1 < K[1, 2] < height):
        found = f"has the principal point ({K[0, 2]:.4g}, {K[1, 2]:.4g})"
        raise values.mistake("intrinsics", found, f"pixels within the {width}x{height} image")
    if max(field_of_view(K[0, 0], width), field_of_view(K[1, 1], height)) > WIDEST:
        raise values.mistake("intrinsics", focal, "values in pixels, not normalised")
    if abs(K[0, 1]) > 0.01 * K[0, 0]:  # training ignores it
        expected = "none: resample the frame with common.rgbd.folder.without_skew"
        raise values.mistake("intrinsics", f"has a skew of {K[0, 1]:.3g}", expected)
    return K


def _pose_of(values: Item) -> np.ndarray:
    pose = np.eye(4)
    rows = 3 if _length_of(values, "pose") == 3 else 4
    pose[:rows] = values.array("pose", (rows, 4), float)
    if not np.isfinite(pose).all():
        raise LostPose(f"{values.where}: 'pose' is not finite")
    if not np.allclose(pose[3], (0, 0, 0, 1), atol=1e-4):
        raise values.mistake("pose", f"has the last row {pose[3].tolist()}", "0 0 0 1")
    return pose


def _length_of(values: Item, key: str) -> int:
    value = values.value(key)
    return len(value) if isinstance(value, np.ndarray | list | tuple) else 0
