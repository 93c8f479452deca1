"""The pinhole cameras that point maps imply, and the simplest ones that still describe them.

A lens is fx, fy, cx, cy in the pixels of an image, with the principal point measured from the
image's centre. A plain one has square pixels and a central principal point.
N views; `size` (N, 2) is the width and height of what their point maps show.
"""

from collections import Counter
from collections.abc import Hashable, Iterable, Iterator, Sequence

import numpy as np
import torch

from ..nets.geometry import confident, intrinsics_from_points, transform, unproject
from ..nets.given import Given, entries

Known = Sequence[np.ndarray | None] | np.ndarray | None  # intrinsics (3, 3) or None for each view

# Differences between lenses are a network's noise up to this multiple of its `misfit`. The lenses
# of `base` for a portrait differ from a plain one by about 5 times its misfit.
NOISE = 10
NO_CAMERA = 1000  # a larger misfit, or NaN, means that the points fit none, as if they are constant
_LEAST_GAIN = 1e-3  # in misfit, for which the principal point leaves the centre


def sure_points(out: dict[str, np.ndarray]) -> Iterator[np.ndarray]:
    """Each view's local points (h, w, 3), NaN where they are not `confident`, or not "opaque"."""
    for view, points in enumerate(out["local_points"]):  # all at once take much memory
        mask = np.ones(points.shape[:2], bool)
        if "conf" in out:
            mask = confident(torch.tensor(out["conf"][view])).numpy()
        if "opaque" in out and (mask & out["opaque"][view]).mean() >= 0.05:
            mask &= out["opaque"][view]
        yield np.where(mask[..., None], points, np.nan)


def fit_intrinsics(points: Iterable[np.ndarray]) -> tuple[np.ndarray, np.ndarray]:
    """Intrinsics (N, 3, 3) of N point maps (h, w, 3), and their misfit (N,): how far the points
    are from those that depth and intrinsics give, relative to their distance. The principal point
    is the centre, unless another one halves the misfit. Points that are NaN do not count.
    """
    intrinsics, misfits = [], []
    for view in map(torch.from_numpy, points):
        fits = [intrinsics_from_points(view, centred) for centred in (True, False)]
        distances = [(unproject(view[..., 2], K) - view).norm(dim=-1) for K in fits]
        centred, free = (float((it / view.norm(dim=-1)).nanmean()) for it in distances)
        is_off_centre = 2 * free + _LEAST_GAIN < centred
        intrinsics.append(fits[is_off_centre].numpy())
        misfits.append(free if is_off_centre else centred)
    return np.stack(intrinsics), np.array(misfits)


def known_intrinsics(given: Given | None) -> list[np.ndarray | None] | None:
    """The intrinsics of the views whose rays Pi3X is given; None if there are none."""
    if given is None or "rays" not in given.masks or not given.masks["rays"].any():
        return None
    found = []
    for rays, is_known in zip(given.values["rays"][0], given.masks["rays"][0], strict=True):
        points = torch.nn.functional.pad(rays.double(), (0, 1), value=1.0)
        K = intrinsics_from_points(points, centred=False).numpy()
        K[:2, 2] += 0.5  # see `rays_of`
        found.append(K if is_known else None)
    return found


def with_known(intrinsics: np.ndarray, known: Known) -> tuple[np.ndarray, np.ndarray]:
    """Intrinsics (N, 3, 3) with the `known` ones in their place, and a mask (N,) of these."""
    intrinsics = intrinsics.astype(np.float64)
    mask = np.zeros(len(intrinsics), bool)
    for view, K in entries("intrinsics", known, len(intrinsics)):
        intrinsics[view] = K
        mask[view] = True
    return intrinsics, mask


def with_intrinsics(
    out: dict[str, np.ndarray], intrinsics: np.ndarray, depth: np.ndarray
) -> dict[str, np.ndarray]:
    """A network's output with "intrinsics" (N, 3, 3), and the points of this depth (N, h, w)."""
    intrinsics = intrinsics.astype(np.float32)
    local = unproject(torch.from_numpy(depth), torch.from_numpy(intrinsics))
    world = transform(torch.from_numpy(out["camera_poses"]), local)
    return out | {"local_points": local.numpy(), "points": world.numpy(), "intrinsics": intrinsics}


def lenses_of(intrinsics: np.ndarray, grid: Sequence[int], size: np.ndarray) -> np.ndarray:
    """Lenses (N, 4) of intrinsics (N, 3, 3) for point maps of the width and height `grid`."""
    focal = intrinsics[:, [0, 1], [0, 1]]
    centre = intrinsics[:, :2, 2] - np.subtract(grid, 1) / 2
    return np.c_[focal * size / grid, centre * size / grid]


def intrinsics_of(lenses: np.ndarray, grid: Sequence[int], size: np.ndarray) -> np.ndarray:
    """The inverse of `lenses_of`."""
    intrinsics = np.tile(np.eye(3), (len(lenses), 1, 1))
    intrinsics[:, [0, 1], [0, 1]] = lenses[:, :2] * grid / size
    intrinsics[:, :2, 2] = lenses[:, 2:] * grid / size + np.subtract(grid, 1) / 2
    return intrinsics


def plain_lenses(focal: np.ndarray) -> np.ndarray:
    """Plain lenses (N, 4) of these focal lengths (N,)."""
    return np.outer(focal, [1, 1, 0, 0])


def medians(values: np.ndarray, groups: Sequence[Hashable]) -> np.ndarray:
    """Values (N, ...), each replaced by the median of its group."""
    numbers = numbered(groups)
    found = [np.median(values[numbers == it], 0) for it in range(numbers.max() + 1)]
    return np.array(found)[numbers]


def numbered(groups: Sequence[Hashable]) -> np.ndarray:
    """The number (N,) of each view's group; the largest group has 0."""
    ranks = {name: rank for rank, (name, _) in enumerate(Counter(groups).most_common())}
    return np.array([ranks[name] for name in groups])


def simplest(
    own: np.ndarray,
    plain: np.ndarray,
    cameras: Sequence[Hashable],
    size: np.ndarray,
    tolerance: float,
) -> np.ndarray:
    """The first of these lenses (N, 4) that is close to the views' `own`: the `plain` ones; one for
    each of the `cameras` and orientation; their own. tolerance: in units of the focal length.
    """
    shared = medians(own, [(camera, *it) for camera, it in zip(cameras, size, strict=True)])
    for lenses in (plain, shared):
        if not (_difference(lenses, own, size) > tolerance).any():
            return lenses
    return own


def _difference(lenses: np.ndarray, others: np.ndarray, size: np.ndarray) -> np.ndarray:
    """(N,): the root mean square, over the image, of the distance between their rays at z = 1."""
    slope = 1 / lenses[:, :2] - 1 / others[:, :2]
    offset = lenses[:, 2:] / lenses[:, :2] - others[:, 2:] / others[:, :2]
    return np.sqrt((np.square(slope * size) / 12 + np.square(offset)).sum(1))


def aspect_of(lenses: np.ndarray) -> np.ndarray:
    """(N,): the larger of fx / fy and fy / fx."""
    focal = np.abs(lenses[:, :2])
    return focal.max(1) / focal.min(1)
