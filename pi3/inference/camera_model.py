"""Chooses the initial intrinsics for refinement, and checks that the camera model fits the matches.

By default each camera has a plain lens: square pixels and a central principal point (see
lenses.py). The network's intrinsics may be better, but can be nonsense for an aspect ratio that it
was not trained on. So they are used only if the matches confirm them.
"""

import numpy as np
from tqdm import tqdm

from .bundle import (
    DEPTH_ERROR,
    FOCAL_ERROR,
    OTHER_FOCAL_ERROR,
    PIXEL_ERROR,
    Cameras,
    Sights,
    errors_of,
    fit,
    focal_uncertainty,
    join_views,
    places_of_points,
)
from .lenses import aspect_of, medians, plain_lenses

# Beyond this ratio of fx and fy, neither is reliable. `base` predicts up to 1.25 for images of
# 16:9, where fx is within 11 %; and 1.6 to 2.8 for portraits, where fx is 29 to 54 % short.
_MOST_ASPECT = 1.3
_KNOWN_FOCAL_ERROR = 1e-6
# Largest reprojection error of a confirmed prediction, as a fraction of the points' motion between
# images. Sensor depth and poses of a real room give 0.03; `base` gives 0.3 to 1.4.
_ACCURATE = 0.1
_DEPTH_ERROR_PER_PIXEL = 0.03  # expected relative depth error per pixel of reprojection error
_ZOOM = 1.2  # warn if the focal lengths of one camera's views differ by a larger factor
_STRETCH = 1.3  # ratio of fx and fy that is tried to detect stretched images
# Warn if another camera model cuts the cost below this fraction. On three real scenes without zoom
# or stretch, each in three aspect ratios, the fraction was 0.93 or more in all but one case.
_BETTER = 0.9
# Warn if a focal length has a larger relative standard deviation. In 49 sets of 4 to 20 real
# frames, the focal length was at most 8 % off without a warning, and up to 42 % with one.
_UNCERTAIN = 0.03
# Warn if fx / fy, or the principal point as a fraction of the image side, differs more than this
# from the ground truth.
_MISMATCH = 0.05
_SAMPLE = 150  # approximate number of observations per view used to try other camera models
_SEEN = 12  # a view with fewer observations is ignored in the zoom check

_PER_VIEW = "--focal_per_view refines a focal length for each image"
_GIVE_INTRINSICS = "pass the intrinsics to Pi3X with --conditions"


def guess_lenses(centred: np.ndarray, camera: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Returns initial intrinsics (N, 4) with square pixels and a central principal point.

    Also returns a mask (N,) of the rough guesses: views where the network's fx and fy disagree.

    centred: (N, 4), the network's fx, fy, cx, cy, fitted with a central principal point.
    camera: (N,), the camera index of each view. Views of one camera get the same intrinsics.
    """
    shared = medians(centred, camera.tolist())
    is_rough = aspect_of(shared) > _MOST_ASPECT
    fx, fy = np.abs(shared[:, :2].T)
    is_portrait = is_rough & (fx < fy)  # for very wide images, sqrt(fx * fy) was no better than fx
    return plain_lenses(np.where(is_portrait, np.sqrt(fx * fy), shared[:, 0])), is_rough


def focal_errors(camera: np.ndarray, is_rough: np.ndarray, is_known: np.ndarray) -> np.ndarray:
    """Returns the expected relative error (C,) of each camera's initial focal length.

    The arguments are (N,): each view's camera index, whether its focal length is a rough guess, and
    whether its intrinsics were given.
    """
    is_anchor = (camera == 0) & ~is_rough & ~is_known.any()
    errors = np.empty(camera.max() + 1)
    errors[camera] = np.where(is_anchor, FOCAL_ERROR, OTHER_FOCAL_ERROR)
    errors[camera[is_known]] = _KNOWN_FOCAL_ERROR
    return errors


def confirmed_error(own: Cameras, plain: Cameras, sights: Sights) -> float | None:
    """Returns the median reprojection error of `own` in pixels, or None if the matches reject it.

    own: cameras with the network's intrinsics.
    plain: the same cameras with square pixels and a central principal point.

    A small error is accepted if it is about as low as that of `plain`, or lower. A larger error
    must be below half that of `plain`.
    """
    error = _reprojection_error(own, sights)
    moved = np.linalg.norm(sights.place - sights.means(sights.place)[sights.point], axis=1)
    is_small = error < PIXEL_ERROR + _ACCURATE * np.median(moved)
    with_plain = _reprojection_error(plain, sights)
    limit = with_plain + PIXEL_ERROR / 5 if is_small else with_plain / 2
    return error if error < limit else None


def _reprojection_error(cameras: Cameras, sights: Sights) -> float:
    points = places_of_points(cameras, sights, sights.point.max() + 1)
    errors = PIXEL_ERROR * errors_of(cameras, points, sights)[:, :2]
    return float(np.median(np.linalg.norm(errors, axis=1)))


def confirmed_depth_error(error: float) -> float:
    """Returns the relative standard deviation of the depth prior in bundle adjustment.

    A small median reprojection `error` (pixels) tightens the prior. With a loose prior, depth would
    absorb match noise, giving rotation-only cameras a spurious translation and wrong intrinsics.
    """
    return min(DEPTH_ERROR, _DEPTH_ERROR_PER_PIXEL * max(error, PIXEL_ERROR))


def misfits(cameras: Cameras, points: np.ndarray, sights: Sights, is_rough: bool) -> list[str]:
    """Returns warnings if the matches suggest a zoom or stretched images.

    The default camera model (one focal length per camera, square pixels) cannot represent either.
    is_rough: whether the network's fx and fy disagree in any view. This adds a warning too.
    """
    lines = []
    if is_rough:
        fault = "the network predicts very different fx and fy for images of this shape"
        result = "square pixels are assumed, and the focal length is less certain"
        lines.append(f"WARNING: {fault}: {result}; if you know it, {_GIVE_INTRINSICS}")

    views = len(cameras.scale)
    step = max(1, len(sights.view) // (_SAMPLE * views))
    sights = sights.of(sights.point % step == 0)
    sights = sights._replace(point=sights.point // step)
    cameras, points, cost = fit(cameras, points[::step], sights, 1.0, 5, cameras.focal)
    zoomed_cost, zoom = _with_zoom(cameras, sights)
    stretched_cost = min(_with_stretch(cameras, points, sights, it) for it in (-0.5, 0.5))
    if min(zoomed_cost, stretched_cost) >= _BETTER * cost:
        return lines
    if zoomed_cost < stretched_cost:
        fault = f"the focal length seems to vary by a factor of {zoom:.1f}, as in a zoom"
        return [*lines, f"WARNING: {fault}, but images of one camera share it: {_PER_VIEW}"]
    fault = "the images seem to be stretched, but square pixels are assumed"
    return [*lines, f"WARNING: {fault}: restore their aspect ratio, or {_GIVE_INTRINSICS}"]


def _with_zoom(cameras: Cameras, sights: Sights) -> tuple[float, float]:
    """Refits with one focal length per view. Returns (cost, largest ratio of the focal lengths).

    If the focal lengths hardly differ, there is no zoom, and the returned cost is infinite. The
    views are registered from scratch: the previous fit would have mistaken a zoom for motion.
    """
    views = len(cameras.scale)
    counts = np.bincount(sights.view, minlength=views)
    if np.size(cameras.focal) == views or counts.max() < _SEEN:
        return np.inf, 1.0
    shared = cameras.lenses()[:, 0]
    errors = np.full(views, OTHER_FOCAL_ERROR)
    each = cameras._replace(camera=np.arange(views), focal=shared, focal_error=errors)
    found, _, cost = join_views(int(counts.argmax()), each, sights, tqdm(disable=True))
    factors = (found.focal / shared)[counts >= _SEEN]
    zoom = float(factors.max() / factors.min())
    return cost if zoom > _ZOOM else np.inf, zoom


def _with_stretch(cameras: Cameras, points: np.ndarray, sights: Sights, power: float) -> float:
    """Returns the cost of a refit with fx multiplied and fy divided by _STRETCH ** `power`."""
    stretch = _STRETCH ** np.array([power, -power])
    cameras = cameras._replace(stretch=stretch, focal_error=OTHER_FOCAL_ERROR)
    return fit(cameras, points, sights, 1.0, 15, cameras.focal)[2]


def undetermined(
    cameras: Cameras, points: np.ndarray, sights: Sights, is_known: np.ndarray
) -> list[str]:
    """Returns a warning if the matches leave a focal length uncertain.

    is_known: (N,), true for views whose intrinsics were given.
    """
    camera = np.zeros(len(is_known), int) if cameras.camera is None else cameras.camera
    is_fixed = np.isin(np.arange(camera.max() + 1), camera[is_known])
    deviations = focal_uncertainty(cameras, points, sights, is_fixed)
    deviations = deviations[np.unique(camera[sights.view])]  # unmatched views are not refined
    count = np.count_nonzero(deviations > _UNCERTAIN)
    if not count:
        return []
    fault = "the images do not determine the focal length"
    if len(deviations) > 1:
        fault += f" of {count} of {len(deviations)} cameras"
    worst = f"{100 * deviations.max():.0f} %" if deviations.max() < 1 else "over 100 %"
    size = f"standard deviation {worst}; the error can be several times larger"
    remedy = f"add overlapping views from other directions, or {_GIVE_INTRINSICS}"
    return [f"WARNING: {fault} ({size}): {remedy}"]


def drifts(lenses: np.ndarray, camera: np.ndarray) -> list[str]:
    """Returns a warning if the focal length varies between the views of one camera, as in a zoom.

    lenses: (N, 4), the network's fx, fy, cx, cy, after the matches have confirmed them.
    camera: (N,), the camera index of each view.
    """
    focal = np.sqrt(lenses[:, 0] * lenses[:, 1])
    zoom = max(focal[camera == it].max() / focal[camera == it].min() for it in set(camera))
    if zoom <= _ZOOM:
        return []
    fault = f"the focal length varies by a factor of {zoom:.1f}, as in a zoom"
    result = "so the predicted focal length ratios are kept"
    return [f"WARNING: {fault}, {result}: {_PER_VIEW}"]


def against_truth(found: np.ndarray, truth: np.ndarray, grid: tuple[int, int]) -> list[str]:
    """Returns warnings if the refinement's camera model cannot represent the ground truth.

    found, truth: refined and ground-truth intrinsics (N, 3, 3), for images of size `grid` (W, H).
    """
    lines = []
    fx, fy = (truth[:, axis, axis] / found[:, axis, axis] for axis in (0, 1))
    offsets = np.abs(truth - found)[:, :2, 2] / grid
    faults = ["fx and fy differ"] * bool(np.abs(fx / fy - 1).max() > _MISMATCH)
    faults += ["the principal point is off centre"] * bool(offsets.max() > _MISMATCH)
    for fault in faults:
        remedy = "use --no-refine, or Pi3X with --conditions rays"
        lines.append(f"WARNING: {fault} in the ground truth, but not in the refinement: {remedy}")
    return lines
