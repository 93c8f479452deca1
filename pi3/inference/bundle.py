"""Bundle adjustment for refine.py.

Minimizes the reprojection error over the poses, each view's depth scale, the focal lengths and the
3-D points. The network's depth initializes the points and acts as a weak prior on them.

Poses are world-to-camera here. There are N views, P points and n observations ("sights").
A "lens" is fx, fy, cx, cy: see lenses.py.
"""

from typing import NamedTuple

import cv2
import numpy as np
from scipy import sparse
from scipy.spatial.transform import Rotation
from tqdm import tqdm

from .lenses import medians

# Expected errors. PIXEL_ERROR is for SIFT keypoints, in pixels. The others are relative errors: of
# the network's depth within a view, of a view's depth scale, and of the focal length.
PIXEL_ERROR = 0.5
DEPTH_ERROR = 0.5
SCALE_ERROR = 0.1
FOCAL_ERROR = 0.02
OTHER_FOCAL_ERROR = 0.5  # for the other cameras: given the first focal length, matches fix theirs

DEPTH_PIXELS = 15.0  # PnP inlier threshold in pixels, for points from the network's depth
# The first views get 10 optimizer steps when they are added, later views only 2. This halves the
# time and costs 0.1 points of AUC.
_FIRST_VIEWS = 10
# Points seen by at least this fraction of the views go into a dense matrix, at most four times the
# size of a sparse one. A step on 30 views of a room takes 0.08 s; with CSR alone, 0.2 s.
_DENSE_SHARE = 0.25


class Cameras(NamedTuple):
    rotation: np.ndarray  # (N, 3, 3)
    place: np.ndarray  # (N, 3), translation
    scale: np.ndarray  # (N,), factor on the network's depth
    focal: float | np.ndarray  # in pixels: the same in all views, or (C,) for C cameras
    camera: np.ndarray | None = None  # (N,), camera index of each view
    stretch: float | np.ndarray = 1.0  # (N, 2), fx and fy as multiples of the focal length
    centre: float | np.ndarray = 0.0  # (N, 2), the principal point, relative to the image centre
    focal_error: float | np.ndarray = FOCAL_ERROR  # expected error: first camera's, or (C,) for all
    depth_error: float = DEPTH_ERROR

    def _cameras(self) -> np.ndarray:
        return np.zeros(len(self.scale), int) if self.camera is None else self.camera

    def _focals(self) -> np.ndarray:
        """The focal length (N,) of each view."""
        return np.atleast_1d(self.focal)[self._cameras()]

    def lenses(self) -> np.ndarray:
        """fx, fy, cx, cy (N, 4) of each view."""
        centre = np.broadcast_to(self.centre, (len(self.scale), 2))
        return np.c_[self._focals()[:, None] * np.ones(2) * self.stretch, centre]

    def with_lenses(self, lenses: np.ndarray) -> "Cameras":
        """Returns a copy with the intrinsics `lenses` (N, 4): fx, fy, cx, cy per view.

        The views of one camera share a single focal length parameter.
        """
        camera = self._cameras()
        focal = medians(np.sqrt(np.abs(lenses[:, 0] * lenses[:, 1])), camera.tolist())
        first_views = np.unique(camera, return_index=True)[1]
        stretch = lenses[:, :2] / focal[:, None]
        return self._replace(focal=focal[first_views], stretch=stretch, centre=lenses[:, 2:])


class Sights(NamedTuple):
    view: np.ndarray  # (n,), view index of each observation
    point: np.ndarray  # (n,), point index
    place: np.ndarray  # (n, 2), keypoint position in pixels, relative to the image centre
    depth: np.ndarray  # (n,), predicted by the network

    def of(self, chosen: np.ndarray) -> "Sights":
        return Sights(*(values[chosen] for values in self))

    def means(self, values: np.ndarray, count: int = 0) -> np.ndarray:
        """Averages `values` (n, k) per point, giving (P, k).

        Pass P as `count` if the last points may have no observations.
        """
        counts = np.bincount(self.point, minlength=count)
        sums = np.zeros((len(counts), values.shape[1]))
        np.add.at(sums, self.point, values)
        return sums / np.maximum(counts, 1)[:, None]

    def rays(self, lenses: np.ndarray) -> np.ndarray:
        """Returns the observations' rays (n, 3) in camera coordinates, with z = 1.

        lenses: (N, 4), fx, fy, cx, cy of each view.
        """
        focal, centre = np.hsplit(lenses[self.view], 2)
        return np.c_[(self.place - centre) / focal, np.ones(len(focal))]


def join_views(
    start: int, first: Cameras, sights: Sights, bar: tqdm
) -> tuple[Cameras, np.ndarray, float]:
    """Incremental bundle adjustment from the initial cameras `first`.

    Begins with view `start`, and always adds the view that sees the most reconstructed points.
    Returns (cameras, points, cost).
    """
    cameras = first
    joined = [start]
    points = np.zeros((sights.point.max() + 1, 3))
    known = np.zeros(len(points), bool)
    while True:
        seen = sights.of(np.isin(sights.view, joined))
        new = np.setdiff1d(seen.point, np.flatnonzero(known))
        points[new] = places_of_points(cameras, seen, len(points))[new]
        known[new] = True
        steps = 10 if len(joined) <= _FIRST_VIEWS else 2
        cameras, points, _ = fit(cameras, points, seen, 3.0, steps, first.focal, bar)
        bar.update()
        if len(joined) == len(first.scale):
            break
        counts = np.bincount(sights.view[known[sights.point]], minlength=len(first.scale))
        counts[joined] = -1
        joined.append(int(counts.argmax()))
        own = sights.of(known[sights.point] & (sights.view == joined[-1]))
        cameras = place_view(joined[-1], start, cameras, first, points[own.point], own.place)
    cameras, points, _ = fit(cameras, points, sights, 3.0, 20, first.focal, bar)
    return fit(cameras, points, sights, 1.0, 30, first.focal, bar)


def place_view(
    new: int, start: int, cameras: Cameras, first: Cameras, points: np.ndarray, places: np.ndarray
) -> Cameras:
    """Returns `cameras` with view `new` posed by PnP, from 3-D `points` and their 2-D `places`.

    If there are too few points or PnP fails, uses the network's pose relative to view `start`.
    """
    turn = first.rotation[new] @ first.rotation[start].T
    rotation = cameras.rotation.copy()
    place = cameras.place.copy()
    rotation[new] = turn @ rotation[start]
    place[new] = first.place[new] + turn @ (place[start] - first.place[start])
    if len(points) >= 6:
        fx, fy, cx, cy = cameras.lenses()[new]
        K = np.array([[fx, 0, cx], [0, fy, cy], [0, 0, 1]])
        options = {"iterationsCount": 1000, "reprojectionError": DEPTH_PIXELS}
        options["flags"] = cv2.SOLVEPNP_SQPNP
        found, turn, way, _ = cv2.solvePnPRansac(points, places, K, None, **options)
        if found:
            rotation[new] = Rotation.from_rotvec(turn[:, 0]).as_matrix()
            place[new] = way[:, 0]
    return cameras._replace(rotation=rotation, place=place)


def places_of_points(cameras: Cameras, sights: Sights, count: int) -> np.ndarray:
    """Returns world points (count, 3): the network's depth, unprojected and averaged per point."""
    view = sights.view
    rays = sights.rays(cameras.lenses())
    seen = rays * (sights.depth * cameras.scale[view])[:, None] - cameras.place[view]
    return sights.means(np.einsum("nba,nb->na", cameras.rotation[view], seen), count)


def parallax(cameras: Cameras, sights: Sights) -> np.ndarray:
    """Returns each point's parallax (P,) in pixels, with the camera rotations removed."""
    lenses = cameras.lenses()
    rays = np.einsum("nba,nb->na", cameras.rotation[sights.view], sights.rays(lenses))
    rays /= np.linalg.norm(rays, axis=1, keepdims=True)
    offsets = lenses[sights.view, :1] * (rays - sights.means(rays)[sights.point])
    return 2 * np.sqrt(sights.means(np.square(offsets)).sum(1))


def fit(
    cameras: Cameras,
    points: np.ndarray,
    sights: Sights,
    reach: float,
    steps: int,
    focal: float | np.ndarray,
    bar: tqdm | None = None,
) -> tuple[Cameras, np.ndarray, float]:
    """Runs Levenberg-Marquardt with robust reweighting. Returns (cameras, points, cost).

    reach: scale of the Cauchy loss on reprojection errors, in units of PIXEL_ERROR.
    focal: the network's focal length, used as a prior.
    bar: progress bar that shows the current step.
    """
    views = len(cameras.scale)
    sights = sights.of(np.argsort(sights.point, kind="stable"))
    others = np.size(focal) - np.size(cameras.focal_error)
    focal_errors = np.r_[cameras.focal_error, np.full(others, OTHER_FOCAL_ERROR)]
    expected = np.r_[np.tile([0, 0, 0, 0, 0, 0, SCALE_ERROR**-2], views), focal_errors**-2]

    def judge(cameras: Cameras, points: np.ndarray) -> tuple[float, np.ndarray, np.ndarray]:
        """Returns the cost, the residuals (n, 3) and their robust weights (n, 3)."""
        errors = errors_of(cameras, points, sights)
        in_image = np.square(errors[:, :2]).sum(1) / reach**2
        in_depth = np.square(errors[:, 2])
        cost = reach**2 * np.log1p(in_image).sum() + np.log1p(in_depth).sum()
        cost += expected @ np.square(logarithms(cameras, focal))
        return float(cost), errors, 1 / (1 + np.stack([in_image, in_image, in_depth], 1))

    damping = 1e-3
    lowest, errors, weights = judge(cameras, points)
    for step in range(steps):
        if bar is not None:
            bar.set_postfix_str(f"step {step + 1} of at most {steps}", refresh=False)
            bar.update(0)
        equations = _NormalEquations(cameras, points, sights, errors, weights)
        equations.add_prior(expected, logarithms(cameras, focal))
        before = lowest
        while damping < 1e5:
            change, shift = equations.solve(damping)
            moved = move(cameras, change)
            shifted = points + shift
            judged = judge(moved, shifted)
            if judged[0] < lowest:
                cameras = moved
                points = shifted
                lowest, errors, weights = judged
                damping /= 10
                break
            damping *= 10
        del equations  # free this system before the next one is built
        if before - lowest < 1e-3 * before:
            break
    return cameras, points, lowest


def focal_uncertainty(
    cameras: Cameras, points: np.ndarray, sights: Sights, is_fixed: np.ndarray
) -> np.ndarray:
    """Returns the relative standard deviations (C,) of the focal lengths found by `fit`.

    Uses only the matches, without the priors from the network's focal length and depth.
    is_fixed: (C,), true for cameras with known intrinsics.

    This assumes independent errors of PIXEL_ERROR. Distortion and rolling shutter add to it.
    """
    sights = sights.of(np.argsort(sights.point, kind="stable"))
    errors = errors_of(cameras, points, sights)
    weights = np.zeros_like(errors)
    weights[:, :2] = 1 / (1 + np.square(errors[:, :2]).sum(1, keepdims=True))
    equations = _NormalEquations(cameras, points, sights, errors, weights)
    information, _, _ = equations.reduce(1e-9)  # the damping fixes the scene's frame and scale
    free = np.r_[np.ones(7 * len(cameras.scale), bool), ~is_fixed]
    variances = np.zeros(len(free))
    variances[free] = np.linalg.inv(information[np.ix_(free, free)]).diagonal()
    # abs: rounding can make a huge variance negative
    return np.sqrt(np.abs(variances[-len(is_fixed) :]))


class _NormalEquations:
    """The normal equations of one step of `fit`. The observations must be sorted by point.

    H is the camera block, V the point block, and W couples the two. W has 8 columns per observed
    view, as if each view had its own focal length. `tie` maps them to the parameters of `move`.
    """

    def __init__(
        self,
        cameras: Cameras,
        points: np.ndarray,
        sights: Sights,
        errors: np.ndarray,
        weights: np.ndarray,
    ) -> None:
        self.count = len(points)
        views, self.view = np.unique(sights.view, return_inverse=True)
        self.seen, self.lengths = np.unique(sights.point, return_counts=True)
        first_focal = 7 * len(cameras.scale)
        size = first_focal + np.size(cameras.focal)
        columns = np.c_[7 * views[:, None] + np.arange(7), first_focal + cameras._cameras()[views]]
        self.tie = sparse.csr_array(sparse.eye_array(size))[columns.ravel()].T

        J = np.concatenate([*derivatives(cameras, points, sights), errors[:, :, None]], 2)
        J *= np.sqrt(weights)[:, :, None]  # (n, 3, 12): view Jacobian (8), point (3), residual (1)
        self.H = np.zeros((size, size))
        self.slope = np.zeros(size)
        for view, own in zip(views, columns, strict=True):
            rows = J[sights.view == view].reshape(-1, 12)
            products = rows.T @ rows
            self.H[np.ix_(own, own)] += products[:8, :8]
            self.slope[own] += products[:8, 11]
        products = J[:, :, 8:11].swapaxes(1, 2) @ J
        sums = np.add.reduceat(products[:, :, 8:], np.cumsum(self.lengths) - self.lengths)
        self.W = products[:, :, :8]
        self.V = sums[:, :, :3]
        self.slope_of_points = sums[:, :, 3:]

    def add_prior(self, weights: np.ndarray, errors: np.ndarray) -> None:
        self.H[np.diag_indices_from(self.H)] += weights
        self.slope += weights * errors

    def reduce(self, damping: float) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Eliminates the points from the damped normal equations.

        Returns the Schur complement H - W' V^-1 W, the inverse Cholesky factors `root` (P, 3, 3)
        of V, and `root` @ W.
        """
        V = self.V * (1 + damping * np.eye(3)) + 1e-9 * np.eye(3)
        root = np.linalg.inv(np.linalg.cholesky(V))  # V^-1 = root' root
        blocks = root.repeat(self.lengths, 0) @ self.W
        reduced = self.H - self.tie @ self._gram(blocks) @ self.tie.T
        reduced[np.diag_indices_from(reduced)] += damping * self.H.diagonal() + 1e-9
        return reduced, root, blocks

    def solve(self, damping: float) -> tuple[np.ndarray, np.ndarray]:
        """Returns the updates of the camera parameters and of the points."""
        reduced, root, blocks = self.reduce(damping)
        slope = (root @ self.slope_of_points).ravel()
        Y = self._matrix(blocks, self.view, self.lengths)
        change = np.linalg.solve(reduced, self.tie @ (slope @ Y) - self.slope)
        slope += Y @ (change @ self.tie)
        shift = np.zeros((self.count, 3))
        shift[self.seen] = -np.einsum("pab,pa->pb", root, slope.reshape(-1, 3))
        return change, shift

    def _gram(self, blocks: np.ndarray) -> np.ndarray:
        """Returns Y' Y, where Y is the sparse matrix built from `blocks`."""
        is_long = self.lengths >= _DENSE_SHARE * self.tie.shape[1] / 8
        chosen = is_long.repeat(self.lengths)
        short = self._matrix(blocks[~chosen], self.view[~chosen], self.lengths[~is_long])
        gram = (short.T @ short).tocsr().toarray()
        long = self._matrix(blocks[chosen], self.view[chosen], self.lengths[is_long])
        long = long.tocsr().toarray()
        gram += long.T @ long
        return gram

    def _matrix(
        self, blocks: np.ndarray, view: np.ndarray, lengths: np.ndarray
    ) -> sparse.bsr_array:
        """Builds a sparse matrix from `blocks` (n, 3, 8): a block row per point, a column per view.

        lengths: the number of observations of each point.
        """
        starts = np.r_[0, np.cumsum(lengths)]
        return sparse.bsr_array((blocks, view, starts), (3 * len(lengths), self.tie.shape[1]))


def logarithms(cameras: Cameras, focal: float | np.ndarray) -> np.ndarray:
    """Returns the prior's residuals: log depth scales, and log(focal length / network's `focal`).

    The vector is ordered like the update vector of `move`, with zeros for the poses.
    """
    changes = np.zeros((len(cameras.scale), 7))
    changes[:, 6] = np.log(cameras.scale)
    return np.r_[changes.ravel(), np.log(cameras.focal / focal)]


def move(cameras: Cameras, change: np.ndarray) -> Cameras:
    """Applies the update vector `change` to the cameras.

    Its layout is rotation (3), translation (3) and log scale (1) per view, then log focal lengths.
    """
    of_views, of_focal = np.split(change, [7 * len(cameras.scale)])
    of_views = of_views.reshape(-1, 7)
    return cameras._replace(
        rotation=Rotation.from_rotvec(of_views[:, :3]).as_matrix() @ cameras.rotation,
        place=cameras.place + of_views[:, 3:6],
        scale=cameras.scale * np.exp(of_views[:, 6]),
        focal=cameras.focal * np.exp(of_focal).reshape(np.shape(cameras.focal)),
    )


def project(
    cameras: Cameras, points: np.ndarray, sights: Sights
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Projects the observed points into their views.

    Returns the rotated points before translation (n, 3), normalized image coordinates (n, 2), and
    depth (n,).
    """
    world = np.einsum("nab,nb->na", cameras.rotation[sights.view], points[sights.point])
    seen = world + cameras.place[sights.view]
    z = np.maximum(seen[:, 2], 0.01 * sights.depth)
    return world, seen[:, :2] / z[:, None], z


def errors_of(cameras: Cameras, points: np.ndarray, sights: Sights) -> np.ndarray:
    """Returns residuals (n, 3) in x, y and log depth, each divided by its expected error."""
    _, places, z = project(cameras, points, sights)
    depth = np.log(z / (sights.depth * cameras.scale[sights.view]))
    focal, centre = np.hsplit(cameras.lenses()[sights.view], 2)
    return np.c_[
        (focal * places + centre - sights.place) / PIXEL_ERROR, depth / cameras.depth_error
    ]


def derivatives(cameras: Cameras, points: np.ndarray, sights: Sights) -> tuple[np.ndarray, ...]:
    """Returns the residuals' Jacobians: camera (n, 3, 7), focal (n, 3, 1) and point (n, 3, 3)."""
    world, places, z = project(cameras, points, sights)
    focal = cameras.lenses()[sights.view, :2]
    of_seen = np.zeros((len(z), 3, 3))
    of_seen[:, [0, 1], [0, 1]] = 1
    of_seen[:, :2, 2] = -places
    of_seen[:, :2] *= focal[..., None] / PIXEL_ERROR
    of_seen[:, 2, 2] = 1 / cameras.depth_error
    of_seen /= z[:, None, None]
    of_cameras = np.zeros((len(z), 3, 7))  # rotation, translation and scale
    of_cameras[:, :, :3] = np.cross(world[:, None], of_seen)
    of_cameras[:, :, 3:6] = of_seen
    of_cameras[:, 2, 6] = -1 / cameras.depth_error
    of_focal = np.c_[focal * places / PIXEL_ERROR, np.zeros(len(z))][..., None]
    return of_cameras, of_focal, of_seen @ cameras.rotation[sights.view]
