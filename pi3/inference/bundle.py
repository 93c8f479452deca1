"""Bundle adjustment, for refine.py: cameras, the scale of each view's depth, the focal lengths and
the places of points are changed until each point is seen where it was found. The network's depth
gives the points their first places and a weak pull back to them.

Poses are world-to-camera here. N views, n sights of P points.
"""

from typing import NamedTuple

import cv2
import numpy as np
from scipy import sparse
from scipy.spatial.transform import Rotation
from tqdm import tqdm

from .lenses import medians

# Expected errors: of SIFT's places in pixels; of the network's depth within a view, of a view's
# scale and of the focal length as shares of them.
PIXEL_ERROR = 0.5
DEPTH_ERROR = 0.5
SCALE_ERROR = 0.1
FOCAL_ERROR = 0.02
OTHER_FOCAL_ERROR = 0.5  # of further cameras: given the first, the matches determine theirs

DEPTH_PIXELS = 15.0  # how far off the network's depth may place points in an image
_FIRST_VIEWS = 10  # get 10 steps as they join, later ones 2: half the time, 0.1 points less AUC
# Points that this share of the views see go into a dense matrix, which is then at most four times
# the size of a sparse one. A step on 30 views of a room takes 0.08 s; with CSR alone, 0.2 s.
_DENSE_SHARE = 0.25


class Cameras(NamedTuple):
    rotation: np.ndarray  # (N, 3, 3)
    place: np.ndarray  # (N, 3)
    scale: np.ndarray  # (N,), of the depth
    focal: float | np.ndarray  # in pixels: the same in all views, or (C,) for C cameras
    camera: np.ndarray | None = None  # (N,), which of these has taken each view
    stretch: float | np.ndarray = 1.0  # (N, 2), fx and fy as multiples of the focal length
    centre: float | np.ndarray = 0.0  # (N, 2), the principal point, from the middle of the image
    focal_error: float | np.ndarray = FOCAL_ERROR  # expected of the first camera, or (C,) of all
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
        """With these lenses (N, 4), whose focal lengths change together for each camera."""
        camera = self._cameras()
        focal = medians(np.sqrt(np.abs(lenses[:, 0] * lenses[:, 1])), camera.tolist())
        first_views = np.unique(camera, return_index=True)[1]
        stretch = lenses[:, :2] / focal[:, None]
        return self._replace(focal=focal[first_views], stretch=stretch, centre=lenses[:, 2:])


class Sights(NamedTuple):
    view: np.ndarray  # (n,)
    point: np.ndarray  # (n,), its number
    place: np.ndarray  # (n, 2), pixels from the middle of the image
    depth: np.ndarray  # (n,), by the network

    def of(self, chosen: np.ndarray) -> "Sights":
        return Sights(*(values[chosen] for values in self))

    def means(self, values: np.ndarray, count: int = 0) -> np.ndarray:
        """The mean (P, k) of values (n, k) for each point. count: P, if the last have no sights."""
        counts = np.bincount(self.point, minlength=count)
        sums = np.zeros((len(counts), values.shape[1]))
        np.add.at(sums, self.point, values)
        return sums / np.maximum(counts, 1)[:, None]

    def rays(self, lenses: np.ndarray) -> np.ndarray:
        """Directions (n, 3) with z = 1 in their cameras, which have these lenses (N, 4)."""
        focal, centre = np.hsplit(lenses[self.view], 2)
        return np.c_[(self.place - centre) / focal, np.ones(len(focal))]


def join_views(
    start: int, first: Cameras, sights: Sights, bar: tqdm
) -> tuple[Cameras, np.ndarray, float]:
    """Cameras and points that fit the sights, and their cost. Views join `start` one by one: each
    time the one that sees most of the known points.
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
    """Cameras with the view `new` placed by these points, which it sees in these places; if they
    are too few, as the network has it relative to the view `start`.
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
    """(count, 3): the mean of where the views that see a point have it, by the network's depth."""
    view = sights.view
    rays = sights.rays(cameras.lenses())
    seen = rays * (sights.depth * cameras.scale[view])[:, None] - cameras.place[view]
    return sights.means(np.einsum("nba,nb->na", cameras.rotation[view], seen), count)


def parallax(cameras: Cameras, sights: Sights) -> np.ndarray:
    """(P,), in pixels: how far a point moves between its views, without the cameras' rotations."""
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
    """Levenberg-Marquardt with reweighting: cameras, points and their cost. reach: errors in the
    image above it count less and less; focal: the network's; bar: shows the steps.
    """
    views = len(cameras.scale)
    sights = sights.of(np.argsort(sights.point, kind="stable"))
    others = np.size(focal) - np.size(cameras.focal_error)
    focal_errors = np.r_[cameras.focal_error, np.full(others, OTHER_FOCAL_ERROR)]
    expected = np.r_[np.tile([0, 0, 0, 0, 0, 0, SCALE_ERROR**-2], views), focal_errors**-2]

    def judge(cameras: Cameras, points: np.ndarray) -> tuple[float, np.ndarray, np.ndarray]:
        """The cost; errors (n, 3) and their weights (n, 3)."""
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
        del equations  # or two would be in memory at a time
        if before - lowest < 1e-3 * before:
            break
    return cameras, points, lowest


def focal_uncertainty(
    cameras: Cameras, points: np.ndarray, sights: Sights, is_fixed: np.ndarray
) -> np.ndarray:
    """Relative standard deviations (C,) of the focal lengths that `fit` has found, from the matches
    alone: neither the network's focal length nor its depth counts. is_fixed: (C,), known lenses.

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
    return np.sqrt(np.abs(variances[-len(is_fixed) :]))  # rounding can flip the sign of a huge one


class _NormalEquations:
    """The linear system of one step of `fit`, for sights that are sorted by point.

    H is the block of the cameras, V that of the points, and W couples the two. W has 8 columns for
    each view in the sights, as if it had its own focal length; `tie` maps them to those of `move`.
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
        J *= np.sqrt(weights)[:, :, None]  # (n, 3, 12): by view (8), by point (3), and the error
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
        """The Schur complement H - W' V^-1 W; and its factors, root (P, 3, 3) and root W."""
        V = self.V * (1 + damping * np.eye(3)) + 1e-9 * np.eye(3)
        root = np.linalg.inv(np.linalg.cholesky(V))  # V^-1 = root' root
        blocks = root.repeat(self.lengths, 0) @ self.W
        reduced = self.H - self.tie @ self._gram(blocks) @ self.tie.T
        reduced[np.diag_indices_from(reduced)] += damping * self.H.diagonal() + 1e-9
        return reduced, root, blocks

    def solve(self, damping: float) -> tuple[np.ndarray, np.ndarray]:
        """The changes of the cameras and of the points."""
        reduced, root, blocks = self.reduce(damping)
        slope = (root @ self.slope_of_points).ravel()
        Y = self._matrix(blocks, self.view, self.lengths)
        change = np.linalg.solve(reduced, self.tie @ (slope @ Y) - self.slope)
        slope += Y @ (change @ self.tie)
        shift = np.zeros((self.count, 3))
        shift[self.seen] = -np.einsum("pab,pa->pb", root, slope.reshape(-1, 3))
        return change, shift

    def _gram(self, blocks: np.ndarray) -> np.ndarray:
        """Y' Y for the matrix Y of these blocks."""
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
        """Blocks (n, 3, 8) by point and view. lengths: the number of sights of each point."""
        starts = np.r_[0, np.cumsum(lengths)]
        return sparse.bsr_array((blocks, view, starts), (3 * len(lengths), self.tie.shape[1]))


def logarithms(cameras: Cameras, focal: float | np.ndarray) -> np.ndarray:
    """How far scales and focal length are from the network's, in the order of `move`."""
    changes = np.zeros((len(cameras.scale), 7))
    changes[:, 6] = np.log(cameras.scale)
    return np.r_[changes.ravel(), np.log(cameras.focal / focal)]


def move(cameras: Cameras, change: np.ndarray) -> Cameras:
    """change: for each view a rotation, a place and a scale; and the focal lengths."""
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
    """Points turned like their cameras (n, 3), places at focal length 1 (n, 2), and depth (n,)."""
    world = np.einsum("nab,nb->na", cameras.rotation[sights.view], points[sights.point])
    seen = world + cameras.place[sights.view]
    z = np.maximum(seen[:, 2], 0.01 * sights.depth)
    return world, seen[:, :2] / z[:, None], z


def errors_of(cameras: Cameras, points: np.ndarray, sights: Sights) -> np.ndarray:
    """(n, 3): of the two places in the image and of the depth, in units of what is expected."""
    _, places, z = project(cameras, points, sights)
    depth = np.log(z / (sights.depth * cameras.scale[sights.view]))
    focal, centre = np.hsplit(cameras.lenses()[sights.view], 2)
    return np.c_[
        (focal * places + centre - sights.place) / PIXEL_ERROR, depth / cameras.depth_error
    ]


def derivatives(cameras: Cameras, points: np.ndarray, sights: Sights) -> tuple[np.ndarray, ...]:
    """Of the errors by camera (n, 3, 7), by focal length (n, 3, 1) and by point (n, 3, 3)."""
    world, places, z = project(cameras, points, sights)
    focal = cameras.lenses()[sights.view, :2]
    of_seen = np.zeros((len(z), 3, 3))
    of_seen[:, [0, 1], [0, 1]] = 1
    of_seen[:, :2, 2] = -places
    of_seen[:, :2] *= focal[..., None] / PIXEL_ERROR
    of_seen[:, 2, 2] = 1 / cameras.depth_error
    of_seen /= z[:, None, None]
    of_cameras = np.zeros((len(z), 3, 7))  # rotation, place and scale
    of_cameras[:, :, :3] = np.cross(world[:, None], of_seen)
    of_cameras[:, :, 3:6] = of_seen
    of_cameras[:, 2, 6] = -1 / cameras.depth_error
    of_focal = np.c_[focal * places / PIXEL_ERROR, np.zeros(len(z))][..., None]
    return of_cameras, of_focal, of_seen @ cameras.rotation[sights.view]
