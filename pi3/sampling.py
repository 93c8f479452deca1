"""Which frames of a sequence make a sample, and which sizes images may have.

Functions that choose frames take a generator, the number of frames n and how many to choose; they
return frame numbers, not sorted.

For objects (CO3D), a sample has any frames of the sequence. Otherwise they lie in a window around a
random frame, which reaches 30 frames per view to either side in rooms (ScanNet), 3 in large scenes
(TartanAir) and 10 in your own sequences. Some samples span the whole sequence instead.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache

import numpy as np
from numpy.random import Generator

from common.files.depth import default_scale
from common.files.disk import tell_once
from common.rgbd import frames as rgbd
from common.rgbd.frames import is_metric

from .nets.views import overlapping

PATCH = 14  # sides of images are multiples of it
# Built-in keys of samples and batches, which a user's extra keys must not use
BATCH_KEYS = frozenset(
    {"images", "depth", "intrinsics", "poses", "has_normals", "has_depth", "in_metres"}
    | {"sequence", "frames", "path", "set", "position", "bad", "local_points", "mask"}
    | {"uses", "given_depth", "units", "pose_noise", "conditions", "with_depth", "with_pose"}
)
VALIDATION_SIZE = 518, 336  # default (width, height) if the training resolution varies
_View = dict[str, np.ndarray]
_NEARBY = 32  # frames that are tried in place of one whose pose is lost
_PROBES = 5  # poses that measure the motion of a sequence
_STILL = 0.02  # a camera stands still below this fraction of its sequence's speed


class LostPose(ValueError):
    """A frame's pose is not finite, e.g. because tracking failed. Other frames remain usable."""


class Reader(rgbd.Reader):
    """A data set to train on. `choose(rng, n, count)` says which of n frames make a sample."""

    # What the files hold, where a reader brings other forms to that of `Frame`:
    poses = "camera_to_world"  # or world_to_camera
    axes = "opencv"
    pose_scale = 1.0  # units a metre
    half_pixel = False  # pixel centres at halves
    section = "folder"  # its place below `data` in the config
    settable: tuple[str, ...] = ()  # the keys there that say what the files hold

    is_centred = True  # principal points are expected near the image centre
    is_own = False  # the sequences are the user's, with no window that is known to suit them
    has_normals: bool | None = True  # see `with_normals`
    mask_prob = 0.0  # how often a sample leaves out what is not the object
    metres: bool | None = None  # see `in_metres`; None: as the sequence says

    def has_depth(self, item: int) -> bool:
        """Whether a sequence has depth. If not, that of its frames is 0: it trains the cameras."""
        return True

    def with_normals(self, item: int) -> bool:
        """Whether the depth of a sequence is smooth enough for normals."""
        return bool(self.has_normals)

    def in_metres(self, item: int) -> bool:
        """Whether the lengths of a sequence are metres."""
        return is_metric(self.sequences[item]) if self.metres is None else self.metres

    def units(self, item: int) -> float:
        """The units per metre in which the depth of a sequence is read."""
        first = next(self.with_poses(item, self.numbers(item)))
        return self.depth_scale or default_scale(self.read(item, first).depth)

    def depth_flags(self) -> list[bool]:
        """`has_depth` of each sequence."""
        return [self.has_depth(item) for item in range(len(self))]

    def has_metres(self) -> bool:
        """Whether some sequence has depth in metres."""
        return any(self.in_metres(item) and self.has_depth(item) for item in range(len(self)))

    def lacks_metres(self) -> bool:
        """Whether some sequence has no depth in metres."""
        return not all(self.in_metres(item) and self.has_depth(item) for item in range(len(self)))

    def stored_pose(self, item: int, number: int) -> np.ndarray | None:
        """The pose of a frame, or None if it cannot be read without the rest of the frame."""
        return None

    def likely_lengths(self) -> list[int]:
        """The number of usable frames in each sequence. A reader may estimate it."""
        return [len(self.numbers(item)) for item in range(len(self))]

    def every_frame(self, item: int) -> list[int]:
        """All frames of a sequence, usable or not: benchmarks choose among these."""
        return self.numbers(item)

    def with_poses(self, item: int, frames: Iterable[int]) -> Iterator[int]:
        """These frames without any whose pose is lost, if `numbers` could not leave those out."""
        return iter(frames)

    def posed_image(self, item: int, number: int) -> tuple[np.ndarray, np.ndarray]:
        """The image of a frame as it is stored, and its pose: what scores of cameras need."""
        frame = self.read(item, number)
        return frame.image, frame.pose

    def draw(self, rng: Generator, item: int, usable: list[int], count: int) -> list[int]:
        """So many of the usable frames of a sequence, for a sample."""
        return [usable[i] for i in self.choose(rng, len(usable), count)]


def draw(rng: Generator, frames: np.ndarray, count: int) -> np.ndarray:
    """`count` of these frames. One repeats only where there are fewer."""
    return rng.choice(frames, count, replace=len(frames) < count)


def without_repeats(frames: list[int], usable: list[int]) -> list[int]:
    """The frames of a sample, with the nearest unused one in place of each repeat, while any is."""
    frames = list(frames)
    for place, frame in enumerate(frames):
        if frame in frames[:place]:
            frames[place] = next(iter(nearest_unused(frame, usable, frames)), frame)
    return frames


def nearest_unused(frame: int, usable: list[int], used: Iterable[int]) -> list[int]:
    """The usable frames that are not used, by their distance from a frame."""
    return sorted(set(usable).difference(used), key=lambda other: (abs(other - frame), other))


def window_around(frame: int, n: int, reach: int) -> np.ndarray:
    """The frames within `reach` of this one. At an end the window is moved, not shortened."""
    start = max(0, frame - reach)
    end = min(n - 1, start + 2 * reach)
    start = max(0, end - 2 * reach)
    return np.arange(start, end + 1)


def spread_out(rng: Generator, frame: int, window: np.ndarray, count: int) -> np.ndarray:
    """`count` - 1 frames of a window, one of each of its `count` parts but that of `frame`."""
    if len(window) < count - 1:
        return draw(rng, window, count - 1)
    drawn = []
    for part in np.array_split(window, count):
        if len(part) and frame not in part:
            drawn.append(int(rng.choice(part)))
    while len(drawn) < count - 1:  # a short window leaves a part empty
        drawn.append(int(rng.choice(window)))
    return np.array(drawn, dtype=np.int64)


def tartanair_frames(rng: Generator, n: int, count: int, whole_prob: float = 0.1) -> np.ndarray:
    """3 frames a view to either side of a random one; above 20 views now and then all frames."""
    if count > 20 and rng.random() < whole_prob:
        return draw(rng, np.arange(n), count)
    frame = int(rng.integers(n))
    return np.append(frame, draw(rng, window_around(frame, n, reach=3 * count), count - 1))


def scannet_frames(rng: Generator, n: int, count: int, whole_prob: float = 0.1) -> np.ndarray:
    """Rooms filmed by hand: 30 frames for each view to either side of a random one, half of the
    time spread out evenly. Above 16 views now and then the whole room.
    """
    if count > 16 and rng.random() < whole_prob:
        return draw(rng, np.arange(n), count)
    frame = int(rng.integers(n))
    window = window_around(frame, n, reach=30 * count)
    if rng.random() < 0.5:
        return np.append(frame, draw(rng, window, count - 1))
    return np.append(frame, spread_out(rng, frame, window, count))


def co3d_frames(rng: Generator, n: int, count: int) -> np.ndarray:
    """A camera that circles one object: any views."""
    return draw(rng, np.arange(n), count)


def video_frames(rng: Generator, n: int, count: int) -> np.ndarray:
    """Videos of any kind: 10 frames a view around a random one, evenly; one in ten: all frames."""
    if rng.random() < 0.1:
        return draw(rng, np.arange(n), count)
    frame = int(rng.integers(n))
    return np.append(frame, spread_out(rng, frame, window_around(frame, n, 10 * count), count))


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


def all_sizes(pixels: Sequence[float], aspect: Sequence[float]) -> list[tuple[int, int]]:
    """Every (width, height) with a number of pixels and an aspect ratio in these ranges, sorted."""
    longest = int((pixels[1] * max(aspect[1], 1 / aspect[0])) ** 0.5)
    sides = range(PATCH, longest + 1, PATCH)
    sizes = [(w, h) for w in sides for h in sides if pixels[0] <= w * h <= pixels[1]]
    sizes = [(w, h) for w, h in sizes if aspect[0] <= w / h <= aspect[1]]
    if not sizes:
        ranges = f"pixel_count_range {list(pixels)} and aspect_ratio_range {list(aspect)}"
        raise ValueError(f"no image size is within {ranges}")
    return sizes


def random_sizes(
    seed: int, count: int, pixels: Sequence[float], aspect: Sequence[float]
) -> list[tuple[int, int]]:
    """`count` different (width, height), sorted, of uniform numbers of pixels and aspect ratios."""
    rng = np.random.default_rng(seed)
    sizes = set()
    for _ in range(1000 * count):
        ratio = rng.uniform(*aspect)
        area = rng.uniform(*pixels)
        width = PATCH * round((area * ratio) ** 0.5 / PATCH)
        height = PATCH * round((area / ratio) ** 0.5 / PATCH)
        sizes.add((width, height))
        if len(sizes) == count:
            return sorted(sizes)
    raise ValueError(f"num_resolution {count}: the size ranges allow only {len(sizes)}")
