"""Do the cameras and depth of a sequence fit together? Points of one view, moved by depth, camera
matrix and poses, must lie where another view shows them: see common/sets/consistency.py.

Files hold poses of two directions and of several kinds of axes, lengths in any unit. Each of them
is tried, and what is in use must fit best.
"""

import itertools
from collections.abc import Callable
from functools import cache
from typing import NamedTuple

import numpy as np
from scipy.spatial.transform import Rotation

from common.draw import at_height, contact_sheet
from common.files.depth import STRETCHED
from common.sets import consistency as fit
from common.sets.consistency import Frames, Match, Reading, View

from .draw import label
from .formats.folder import AXES, DIRECTIONS, RGBDFolder, from_opencv, to_opencv
from .formats.public import WAI
from .readers import Reader

SIDE = 168  # pixels, the height of the pictures that are drawn
NEAR = 0.02  # of the width: so near to its place a point must be moved
FIT = 0.35  # the share of such points below which a sequence is wrong
NOTHING_FITS = (
    "the views do not fit together, whatever the convention of the poses and the unit of depth:"
    " check that color, depth and pose with the same name are of the same frame, and that the"
    " intrinsics are for images of this size"
)
UNSURE = "the views have too little in common to see whether poses and depth fit"


class Finding(NamedTuple):
    """What came out for a sequence."""

    name: str
    fit: float  # share of the points that meet their like, 0 to 1
    change: dict  # {key of data.folder: value} that fits better; empty: nothing does
    fault: str  # what is wrong, empty: nothing
    picture: np.ndarray  # see `picture`


# ------------------------------------------------------------------------------ poses


def turned(change: Callable[[np.ndarray, np.ndarray], tuple]) -> Callable[[Frames, int], Frames]:
    """A reading that makes another rotation and place of those of each pose."""

    def pose(view: View) -> dict:
        matrix = np.eye(4)
        matrix[:3, :3], matrix[:3, 3] = change(view.pose[:3, :3], view.pose[:3, 3])
        return {"pose": matrix}

    return fit.each(pose)


def w_first(R: np.ndarray, t: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """The rotation whose quaternion w, x, y, z was read as x, y, z, w."""
    return Rotation.from_quat(np.roll(Rotation.from_matrix(R).as_quat(), -1)).as_matrix(), t


def one_by_one(frames: Frames, count: int) -> Frames:
    """Each pose is relative to the one before."""
    if count > 300:
        raise ValueError("too many frames to read")
    poses = list(itertools.accumulate((frames(n).pose for n in range(count)), np.matmul))
    return lambda number: frames(number)._replace(pose=poses[number])


CUBE = Rotation.create_group("O").as_matrix().round()  # every rotation by quarters
MIRRORS = {axis: np.diag([-1.0 if axis == other else 1 for other in "xyz"]) for axis in "yzx"}
SENSOR = "the poses are those of a sensor that is turned beside the camera, by a quarter or half"
MOVED = "the translations are in other axes than the rotations"
POSES = [
    Reading("the quaternions have w first", turned(w_first)),
    Reading("the rotations are transposed", turned(lambda R, t: (R.T, t))),
    Reading("the translation is that of world to camera", turned(lambda R, t: (R, -R @ t))),
    *[
        Reading(
            f"the axes are left-handed, with {axis} mirrored",
            turned(lambda R, t, M=M: (M @ R @ M, M @ t)),
        )
        for axis, M in MIRRORS.items()
    ],
    *fit.others("pose", "the poses are those"),
    Reading("each pose is relative to the one before", one_by_one),
    *[Reading(MOVED, turned(lambda R, t, Q=Q: (R, Q @ t))) for Q in [*MIRRORS.values(), *CUBE]],
    *[Reading(SENSOR, turned(lambda R, t, Q=Q: (R @ Q, t))) for Q in CUBE],
]


def forms(reader: Reader) -> list[Reading]:
    """The poses as they are, and in each other direction and axes that a file may have."""

    def read(direction: str, axes: str) -> Callable[[Frames, int], Frames]:
        def pose(view: View) -> dict:
            stored = from_opencv(view.pose, reader.poses, reader.axes)
            return {"pose": to_opencv(stored, direction, axes)}

        return fit.each(pose)

    words = {"poses": "the poses are ", "axes": "the cameras have the axes of "}
    found = []
    for form in itertools.product(DIRECTIONS, AXES):
        options = dict(zip(words, form, strict=True))
        options = {key: new for key, new in options.items() if new != getattr(reader, key)}
        faults = [words[key] + new.replace("_", "-") for key, new in options.items()]
        found.append(Reading(", ".join(faults), read(*form), options))
    return sorted(found, key=lambda reading: len(reading.options))


# ------------------------------------------------------------------------------ sequences


def examine(reader: Reader, item: int) -> Finding | None:
    """Whether a sequence's cameras and depth fit, and what fits better; None: it cannot be told, as
    frames are missing or have too little in common.
    """
    try:
        numbers = reader.numbers(item)
        stored = reader.read(item, numbers[0]).depth
    except (IndexError, OSError, ValueError):
        return None

    @cache
    def frames(number: int) -> View:
        try:
            frame = reader.read(item, numbers[number])
        except (OSError, ValueError):  # whoever uses it tells; here nothing is seen in it
            first = frames(0)
            return first._replace(image=0 * first.image, depth=0 * first.depth)
        return fit.small(frame.image, reader.depth(frame.depth), frame.intrinsics, frame.pose)

    matches = fit.find_matches(frames, len(numbers))
    readings, better, factor = fit.find_faults(
        frames, len(numbers), matches, [*forms(reader), *POSES]
    )
    if not matches and not readings:
        return None
    some = [reader.depth(reader.read(item, n).depth) for n in numbers[:: len(numbers) // 4 + 1]]
    if isinstance(reader, RGBDFolder) and reader.is_stretched(item):
        readings = [Reading(f"depth covers the whole range of its type in every map: {STRETCHED}")]
    elif fit.is_resized(some):
        readings = [Reading(fit.RESIZED)]
    elif len(matches) > 2 and share(better, matches) < FIT:
        readings = [Reading(NOTHING_FITS)]
    elif factor != 1:
        readings.append(other_unit(reader, stored, factor, better, matches))
    elif not readings and hasattr(reader, "half_pixel"):
        readings = other_centres(reader, frames, matches, stored.shape)
    faults = [reading for reading in readings if reading.fault]
    change = {}
    if all(reading.options for reading in faults):  # else the files must be mended
        change = {key: value for reading in faults for key, value in reading.options.items()}
    drawn = picture(frames(0), matches, [frames, better][: 1 + (better is not frames)])
    fault = ", ".join(reading.fault for reading in faults)
    return Finding(reader.name(item), share(frames, matches), change, fault, drawn)


def share(frames: Frames, matches: list[Match]) -> float:
    """The share of points that depth and poses move to where they are seen."""
    errors = fit.misses(fit.see(frames, matches), fit.moves(frames, matches))
    return float(np.mean(np.append(errors, 0) < np.log(NEAR)))


def other_centres(
    reader: RGBDFolder, frames: Frames, matches: list[Match], shape: tuple[int, ...]
) -> list[Reading]:
    """A reading with the principal point half a pixel beside, if points of all pairs come nearer to
    their places so, and a whole pixel is too much. That shows in exact data only.
    """
    half = fit.HALF * frames(0).depth.shape[1] / shape[1] * (1 if reader.half_pixel else -1)
    errors = []
    for K in (0 * half, half, 2 * half):
        moved = fit.each(lambda view, K=K: {"intrinsics": view.intrinsics + K})(frames, 0)
        errors.append(fit.pose_errors(moved, matches))
    if len(matches) < 4 or (np.argmin(errors, 0) != 1).any():
        return []
    fault = f"pixel centres lie at {'whole numbers' if reader.half_pixel else 'halves'}"
    return [Reading(fault, options={"half_pixel": not reader.half_pixel})]


def other_unit(
    reader: Reader, stored: np.ndarray, factor: float, frames: Frames, matches: list[Match]
) -> Reading:
    """Depth, or else poses, in the unit that brings depth nearly this factor. frames: with it."""
    depth = reader.depth(stored)
    key, scale, power = "pose_scale", getattr(reader, "pose_scale", 1.0), 1
    if stored.dtype.kind in "iu" and 0.1 < np.median(depth[depth > 0]) * factor < 50:
        key, scale, power = "depth_scale", reader.depth_scale, -1
    exact = scale * factor**power
    units = fit.usual_unit(exact, 0.4)  # that fits as well where a camera moves little
    other = fit.nearer(frames, (units / exact) ** power)
    if fit.gain(fit.pose_errors(other, matches), fit.pose_errors(frames, matches)) > 0.2:
        units = fit.usual_unit(exact)
    factor = (units / scale) ** power
    off = f"{max(factor, 1 / factor):.4g} times too {'small' if factor > 1 else 'large'}"
    return Reading(f"depth is {off} beside the poses", options={key: units})


def remedy(reader: Reader, finding: Finding) -> str:
    """A line that says what is wrong with a sequence and what to do."""
    text = f"{reader.root}, sequence {finding.name}: {finding.fault}"
    if not finding.change:
        return text
    if isinstance(reader, WAI) and finding.change.keys() == {"half_pixel"}:
        return f"{text}: set data.wai.half_pixel={finding.change['half_pixel']}"
    if not isinstance(reader, RGBDFolder):
        return f"{text}: these files differ from the published ones"
    keys = " ".join(f"data.folder.{name}={value}" for name, value in finding.change.items())
    return f"{text}: set {keys}"


def examine_some(reader: Reader, count: int = 2) -> list[Finding]:
    """What comes out for so many sequences of a data set."""
    items = np.unique(np.linspace(0, len(reader) - 1, count).astype(int))
    findings = [examine(reader, item) for item in items]
    return [finding for finding in findings if finding is not None]


def check(readers: list[Reader]) -> list[str]:
    """Examine some sequences of each data set before a training. Returns lines for the log;
    ValueError where something else than what is in use fits better.
    """
    lines = []
    for reader in readers:
        if reader.left_out:
            lines.append(f"WARNING: {reader.left_out}")
        findings = examine_some(reader)
        for finding in findings:
            if finding.fault:
                raise ValueError(f"{remedy(reader, finding)} (data.check=false trains anyway)")
        if findings:
            fit_ = np.mean([finding.fit for finding in findings])
            lines.append(f"{reader.root}: poses and depth fit, {fit_:.0%}")
        else:
            lines.append(f"{reader.root}: {UNSURE}")
    return lines


def picture(view: View, matches: list[Match], tried: list[Frames]) -> np.ndarray:
    """Two views, and the second one's colours where the points of the first lie in it, for each
    reading: where they fit, that is the first view again.
    """
    if not matches:
        return at_height(view.image, SIDE)
    match = max(matches, key=lambda match: len(match.p))
    images = []
    for frames in tried:
        a, b = frames(match.a), frames(match.b)
        images = images or [label(a.image, f"frame {match.a}"), label(b.image, f"frame {match.b}")]
        moved = fit.seen_from(a, b)
        images.append(label(moved, "moved, as read" if len(images) == 2 else "as it fits better"))
    return contact_sheet([at_height(image, SIDE) for image in images], columns=len(images))
