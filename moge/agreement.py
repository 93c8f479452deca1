"""Does a map look like depth? Surfaces are flat, edges lie on those of the image, and neighbouring
frames of a film fit together only if the files are read as what they are: see
common/sets/consistency.py.
The sizes of rooms and streets are known, and normals that come with depth must be those of it.
"""

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np

from common.files.depth import STRETCHED
from common.files.disk import safe_join
from common.sets import consistency as fit

from .draw import normals_of, unproject
from .readers import read_instance

METRES = (0.1, 500.0)  # where the median depth of a scene may lie,
USUAL = (0.5, 15.0)  # and where that of most lies
KINECT = 0.00289  # 1 / m: the first Kinect and its like step by this times the square of the depth
REACH = 10  # metres that it measures
REMEDIES = {fit.DISTANCES: ": data.py convert --distance makes depth of them"}


def some_of(names: Sequence[str]) -> list[str]:
    """At most 24 names: six runs of neighbours, as frames of a film tell more together."""
    starts = np.linspace(0, max(0, len(names) - 4), 6).astype(int)
    return [names[i] for i in np.unique(starts[:, None] + range(4)) if i < len(names)]


def check_set(
    root: str | Path, names: Sequence[str], depth: str, unit: float | None, way_out: str
) -> str:
    """The line of `check` for a data set. ValueError names faults, and the way out."""
    instances = []
    for name in some_of(names):
        with suppress(OSError, ValueError):  # whoever uses them tells
            instances.append(read_instance(safe_join(root, name), depth))
    line, faults = check(instances, unit)
    if faults:
        raise ValueError(f"{root}: {'; '.join(faults)} ({way_out} anyway)")
    return line


def check(instances: Iterable[dict], unit: float | None = 1.0) -> tuple[str, list[str]]:
    """A line with figures, and one for each fault, of instances as of `read_instance`, perhaps with
    a "normal". unit: metres in which depth is stored; None: it is right up to scale.
    """
    instances = [it for it in instances if (np.nan_to_num(it["depth"], posinf=0) > 0).any()]
    if not instances:
        return "no depth", []
    maps = [np.nan_to_num(it["depth"], nan=0, posinf=0) for it in instances]
    middle = float(np.median([np.median(depth[depth > 0]) for depth in maps]))
    focal = np.median([it["intrinsics"][0, 0] for it in instances])
    line = f"median depth {middle:.3g}, {math.degrees(2 * math.atan(0.5 / focal)):.0f} degrees wide"
    faults = []
    if unit and not METRES[0] < middle * unit < METRES[1]:
        faults.append(f"a median depth of {middle * unit:.3g} metres: depth_unit may be wrong")
    if len(maps) > 1 and {depth.max() for depth in maps} == {1}:
        faults.append(f"the farthest depth of every map is 1: {STRETCHED}")
    found = Counter(fault for depth in maps for fault in faults_of(depth))
    faults += [fault for fault, times in found.items() if times >= len(maps) / 2]
    if fit.is_resized(maps):
        faults.append(fit.RESIZED)
    if max(it["intrinsics"][:2, 2].max() for it in instances) < 0.01:
        faults.append("the principal point of the intrinsics is 0, never set: 0.5 is usual")
    if not faults:
        views = []
        for instance, depth in zip(instances, maps, strict=True):
            image = instance.get("image", np.zeros((*depth.shape, 3), np.uint8))
            K = instance["intrinsics"] * [[depth.shape[1]], [depth.shape[0]], [1]] - fit.HALF
            views.append(fit.small(image, depth, K, np.eye(4)))
        matches = fit.find_matches(views.__getitem__, len(views), fit.FAR)
        found, *_ = fit.find_faults(views.__getitem__, len(views), matches)
        faults += [reading.fault + REMEDIES.get(reading.fault, "") for reading in found]
        compared = f"{len(matches)} pairs of neighbours compared"
        line += f", {compared if matches else 'no two show the same'}"
    angles = []
    for instance in instances:
        if "normal" in instance:
            here = normals_of(unproject(instance["depth"], instance["intrinsics"]))
            cosines = (here * instance["normal"]).sum(-1)[here.any(-1)]
            angles.append(np.degrees(np.arccos(np.nanmedian(cosines).clip(-1, 1))))
    if angles:
        apart = f"depth and normals {np.median(angles):.0f} degrees apart"
        line += f", {apart}"
        if np.median(angles) > 20:
            faults.append(f"{apart}: the normals are in other axes, or the intrinsics wrong")
    return line, faults


def faults_of(depth: np.ndarray) -> list[str]:
    """What is wrong with a map (H, W), by the depths that it has, and how often."""
    codes, counts = np.unique(np.rint(np.log(depth[depth > 0]) * 2000), return_counts=True)
    if len(codes) == 1:
        return []
    faults = []
    others = np.repeat(codes[:-1], counts[:-1])
    steps = np.repeat(np.diff(codes), counts[:-1])
    if len(codes) <= 256 and np.median(steps) > 30:  # 1.5 %: those of a Kinect are smaller
        faults.append("depth goes in steps of 8 bits: save it in 16")
    if counts[-1] > 0.02 * counts.sum() and codes[-1] > np.median(others) + 500:  # 1.3 times
        faults.append("unknown places hold the largest depth: they must be 0")
    return faults


def other_units(stored: np.ndarray, scale: float) -> str:
    """What speaks for depth in another unit than `scale` of them a metre, in words; mostly none."""
    for step in (10, 5):
        if scale == 1000 and not (stored % step).any():
            reason = f"every depth is a multiple of {step}"
            return f"{reason}: if these are millimetres times {step}, --depth_scale {step * 1000}"
    middle = float(np.median(stored))
    if USUAL[0] < middle / scale < USUAL[1]:
        return ""
    found = f"half of the depth lies beyond {middle / scale:.3g} m"
    for unit in fit.UNITS:
        if unit >= 100 and unit != scale and 0.3 < middle / unit < USUAL[1]:
            found += f", or {middle / unit:.3g} m with --depth_scale {unit:g}"
    return found


def kinect_units(codes: np.ndarray) -> float | None:
    """How many units of a 16-bit depth map are a metre, by the steps between its values if a Kinect
    made it, else None. A road has such steps, too, from row to row: so the units must be usual
    ones, and the depth within a Kinect's reach.
    """
    values = np.unique(codes[(codes > 0) & (codes < 65535)]).astype(np.float64)
    steps = np.diff(values)
    coarse = steps > 4 * steps.min(initial=np.inf)  # of the others, most of a step is rounding
    if coarse.sum() < 20:
        return None
    units = KINECT * values[1:][coarse] ** 2 / steps[coarse]
    low, middle, high = np.quantile(units, (0.25, 0.5, 0.75))
    if high > 1.3 * low or fit.usual_unit(middle, 0.15) not in fit.UNITS:
        return None
    expected = KINECT * values[1:] ** 2 / middle
    if np.median((steps / expected)[expected > 4 * steps.min()]) < 0.7:  # a few gaps in other depth
        return None
    return float(middle) if values[-1] < 1.5 * REACH * middle else None
