"""Chooses the initial intrinsics for refinement, and tells whether the matches determine them.

By default each camera has a plain lens: square pixels and a central principal point (see
lenses.py). The network's intrinsics may be better, but can be nonsense for an aspect ratio that it
was not trained on. So they are used only if the matches confirm them.
"""

import numpy as np

from .bundle import DEPTH_ERROR, FOCAL_ERROR, OTHER_FOCAL_ERROR, PIXEL_ERROR, Cameras, Sights
from .bundle import errors_of, focal_uncertainty, places_of_points
from .lenses import aspect_of, medians, plain_lenses

# Beyond this ratio of fx and fy, neither is reliable. `base` predicts up to 1.25 for images of
# 16:9, where fx is within 11 %; and 1.6 to 2.8 for portraits, where fx is 29 to 54 % short.
_MOST_ASPECT = 1.3
_KNOWN_FOCAL_ERROR = 1e-6
# Largest reprojection error of a confirmed prediction, as a fraction of the points' motion between
# images. Sensor depth and poses of a real room give 0.03; `base` gives 0.3 to 1.4.
_ACCURATE = 0.1
_DEPTH_ERROR_PER_PIXEL = 0.03  # expected relative depth error per pixel of reprojection error
# Warn if a focal length has a larger relative standard deviation. In 49 sets of 4 to 20 real
# frames, the focal length was at most 8 % off without a warning, and up to 42 % with one.
_UNCERTAIN = 0.03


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
    remedy = "add overlapping views from other directions, or give Pi3X --conditions"
    return [f"WARNING: {fault} ({size}): {remedy}"]
