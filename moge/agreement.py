"""Does a map look like depth? Surfaces are flat, edges lie on those of the image, and neighbouring
frames of a film fit together only if the files are read as what they are: see
common/rgbd/consistency.py.
The sizes of rooms and streets are known, and normals that come with depth must be those of it.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path

import cv2
import numpy as np

from common import verdict
from common.errors import plural
from common.files.depth import far_plane
from common.rgbd import consistency as fit
from common.rgbd.folder import METRES
from common.verdict import Finding

from .draw import normals_of, unproject
from .readers import CONFIRM_CAMERA
from .user_data import Instances, open_instances

RUN = 4  # neighbours that are drawn together, as frames of a film tell more than single images
RUNS = 6
HINTS = {fit.DISTANCES: " (data.py convert --distance reads such maps)"}
_CONFIRM = " (if it is right, confirm it with data.py convert --depth_scale)"


def check_set(
    root: str | Path | Instances,
    names: Sequence[str],
    depth: str,
    unit: float | None,
    way_out: str,
    warn: Callable[[str], None] | None = None,
) -> str:
    """Figures and warnings for a data set. ValueError on proof of a fault, see `verdict.decide`.
    warn: gets the result too, if there is a warning in it.
    """
    some = partial(examine, open_instances(root, depth), names, depth, unit)
    findings = verdict.sample(len(names), some, RUNS, RUN).values()
    figures = figures_of(findings) + verdict.extent(len(findings), len(names))
    warnings = verdict.decide(findings, way_out)
    line = "; ".join([figures, *warnings])
    if warnings and warn:
        warn(line)
    return line


def figures_of(findings: Iterable[Finding]) -> str:
    return next((finding.figures for finding in findings if finding.figures), "no depth")


def examine(
    root: str | Path | Instances,
    names: Sequence[str],
    depth: str,
    unit: float | None,
    items: list[int],
) -> list[Finding]:
    """The findings for some instances of a set, looked at together and one by one."""
    source = open_instances(root, depth)
    instances = []

    def read(name: str) -> Finding:
        instance = source.read(name, normal=True)
        instances.append(instance)
        return check_alone(view_of(instance))

    singles = []
    for item in items:
        singles.append(verdict.guard(source.where(names[item]), read, names[item]))
    return verdict.pooled(verdict.guard("", check, instances, unit), singles)


def view_of(instance: dict) -> fit.View:
    depth = np.nan_to_num(instance["depth"], nan=0, posinf=0)
    image = instance.get("image", np.zeros((*depth.shape, 3), np.uint8))
    K = instance["intrinsics"] * [[depth.shape[1]], [depth.shape[0]], [1]] - fit.HALF
    return fit.small(image, depth, K, np.eye(4))


def check_alone(view: fit.View) -> Finding:
    """What one image shows beyond doubt: the edges of its depth fit only if that is turned over."""
    on_edges = lambda depth: fit.edge_ranks(view._replace(depth=depth), 200)[19:22, 19:22].max()
    given = on_edges(view.depth)
    for fault, axis in {fit.MIRRORED: 1, fit.UPSIDE_DOWN: 0}.items():
        if given < fit.ON_EDGES and on_edges(np.flip(view.depth, axis)) > max(0.68, given + 0.14):
            return Finding("", fault=fault)
    return Finding("")


def check(instances: Iterable[dict], unit: float | None = 1.0) -> Finding:
    """Instances together, as of `read_instance`, perhaps with a "normal". unit: metres in which
    depth is stored; None: it is right up to scale, unless an instance is "metric".
    """
    instances = [it for it in instances if (np.nan_to_num(it["depth"], posinf=0) > 0).any()]
    if not instances:
        return Finding("")
    maps = [np.nan_to_num(it["depth"], nan=0, posinf=0) for it in instances]
    middle = float(np.median([np.median(depth[depth > 0]) for depth in maps]))
    focal = float(np.median([it["intrinsics"][0, 0] for it in instances]))
    line = f"median depth {middle:.3g}, horizontal FOV {fit.field_of_view(focal):.0f} degrees"
    faults = []
    confirmed = {name for it in instances for name in it.get("confirmed", ())}
    is_unit_sure = "unit" in confirmed and unit in (None, 1)
    if unit and not is_unit_sure and not METRES[0] < middle * unit < METRES[1]:
        fault = f"the median depth is {middle * unit:.3g} metres: depth_unit may be wrong"
        faults.append(fault + (_CONFIRM if unit == 1 else ""))
    metric = [depth for depth, it in zip(maps, instances, strict=True) if it.get("metric")]
    if unit is None and metric and not is_unit_sure:
        metres = np.median([np.median(depth[depth > 0]) for depth in metric])
        if not METRES[0] < metres < METRES[1]:
            remedy = "it is marked as metric, so convert it to metres or set depth_unit"
            faults.append(f"the median depth is {metres:.4g} metres: {remedy}{_CONFIRM}")
    is_camera_sure = "intrinsics" in confirmed
    if fit.field_of_view(focal) > fit.WIDEST and not is_camera_sure:
        fault = f"the field of view exceeds {fit.WIDEST} degrees: the focal length is too short"
        faults.append(f"{fault} ({CONFIRM_CAMERA})")
    if len(maps) > 1 and {depth.max() for depth in maps} == {1}:
        faults.append("the maximum of every depth map is 1, as if each had been normalised")
    found = Counter(fault for depth in maps for fault in faults_of(depth))
    faults += [fault for fault, times in found.items() if times >= len(maps) / 2]
    if fit.is_resized(maps):
        faults.append(fit.RESIZED)
    elif fit.fades_into_holes(maps):
        faults.append(fit.FADED)
    if not is_camera_sure and max(it["intrinsics"][:2, 2].max() for it in instances) < 0.01:
        faults.append("the principal point is 0, so it was never set: the usual value is 0.5")
    given, proven = math.nan, False
    if not faults:
        frames = [view_of(instance) for instance in instances].__getitem__
        matches = fit.find_matches(frames, len(instances), fit.FAR)
        is_centred = not is_camera_sure
        readings, better, _ = fit.find_faults(frames, len(instances), matches, (), is_centred)
        faults += [reading.fault + HINTS.get(reading.fault, "") for reading in readings]
        given, points = fit.agreeing(frames, matches, posed=False)
        if readings and len(matches) > 2:
            proven = verdict.proves(given, fit.agreeing(better, matches, posed=False)[0], points)
        compared = f"{plural(len(matches), 'neighbouring pair')} compared"
        line += f", {compared if matches else 'no overlapping views'}"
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
            faults.append(f"{apart}: the normals use other axes, or the intrinsics are wrong")
    return Finding("", given, "; ".join(faults), proven=proven, figures=line)


def faults_of(depth: np.ndarray) -> list[str]:
    """What is wrong with a map (H, W), by the depths that it has, and how often."""
    codes, counts = np.unique(np.rint(np.log(depth[depth > 0]) * 2000), return_counts=True)
    if len(codes) == 1:
        return []
    faults = []
    others = np.repeat(codes[:-1], counts[:-1])
    steps = np.repeat(np.diff(codes), counts[:-1])
    if len(codes) <= 256 and np.median(steps) > 30:  # 1.5 %: those of a Kinect are smaller
        faults.append("depth is quantised to 8 bits")
    is_far = codes[-1] > np.median(others) + 500  # 1.3 times
    if is_far and counts[-1] > 0.02 * counts.sum() and are_holes(depth):
        faults.append("the largest depth seems to mark unknown pixels, instead of 0")
    elif far_plane(depth).any():
        remedy = "convert the frames again, or if it stays, leave out these scenes"
        faults.append(f"the largest depth is the sky at a far plane: {remedy}")
    return faults


def are_holes(depth: np.ndarray) -> bool:
    """Whether the places of a map's largest depth are many patches that no surface leads up to. A
    wall that faces the camera has few parts, or it meets the floor.
    """
    farthest = depth > 0.999 * depth.max()
    patches, _ = cv2.connectedComponents(np.uint8(farthest))
    around = (cv2.dilate(np.uint8(farthest), np.ones((3, 3))) > 0) & ~farthest & (depth > 0)
    step = min(0.1, 12 / len(depth))  # by how much the depth of a floor changes within a few pixels
    leads_up = depth[around] > (1 - step) * depth.max()
    return patches > 8 and leads_up.sum() < 0.05 * around.sum()
