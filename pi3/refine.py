"""Cameras and points made to fit what the images share, by bundle adjustment.

A network's cameras are rough, those of a small one most of all. SIFT finds the same points in
several images; cameras, the scale of each view's depth, the focal lengths and the places of these
points are changed until each point is seen where SIFT found it. The network's depth gives the
points their first places and a weak pull back to them. In the end it is bent towards the points.

Poses are world-to-camera here. N views, n sights of P points.
"""

from collections import Counter
from collections.abc import Hashable, Iterable, Sequence
from itertools import combinations
from typing import NamedTuple

import cv2
import numpy as np
import torch
from PIL import Image
from scipy import sparse
from scipy.ndimage import gaussian_filter
from scipy.spatial.transform import Rotation
from tqdm import tqdm

from .baselines import essential_matrix, matched, sift
from .nets.geometry import Window, intrinsics_from_points, transform, unproject, window

# Released versions had this here
from .baselines import motion  # noqa: F401

# Expected errors: of SIFT's places in pixels; of the network's depth within a view, of a view's
# scale and of the focal length as shares of them.
PIXEL_ERROR = 0.5
DEPTH_ERROR = 0.5
SCALE_ERROR = 0.1
FOCAL_ERROR = 0.02
_OTHER_FOCAL_ERROR = 0.5  # of further cameras: given the first, the matches determine theirs

PIXELS = 307_200  # of the images in which SIFT looks, at most
FEATURES = 2000  # of an image, at most
RANSAC_ERROR = 1.0  # in pixels, of matches that two views share
FEWEST = 12  # matches of two views
DEPTH_PIXELS = 15.0  # how far off the network's depth may place points in an image
BEND_REACH = 0.1  # of an image's width: how far around a point the network's depth is bent
TRIALS = 40  # views that are joined in all, as several are tried as the first
MOST_VIEWS = 30  # by default: the time grows with their square
_FIRST_VIEWS = 10  # get 10 steps as they join, later ones 2: half the time, 0.1 points less AUC
# Points that this share of the views see go into a dense matrix, which is then at most four times
# the size of a sparse one. A step on 30 views of a room takes 0.08 s; with CSR alone, 0.2 s.
_DENSE_SHARE = 0.25
BAR = {"delay": 1, "leave": False}  # options of tqdm: seconds until it appears; it goes at the end


class Cameras(NamedTuple):
    rotation: np.ndarray  # (N, 3, 3)
    place: np.ndarray  # (N, 3)
    scale: np.ndarray  # (N,), of the depth
    focal: float | np.ndarray  # in pixels: the same in all views, or (C,) for C cameras
    camera: np.ndarray | None = None  # (N,), which of these has taken each view

    def _cameras(self) -> np.ndarray:
        return np.zeros(len(self.scale), int) if self.camera is None else self.camera

    def _focals(self) -> np.ndarray:
        """The focal length (N,) of each view."""
        return np.atleast_1d(self.focal)[self._cameras()]


class Sights(NamedTuple):
    view: np.ndarray  # (n,)
    point: np.ndarray  # (n,), its number
    place: np.ndarray  # (n, 2), pixels from the middle of the image
    depth: np.ndarray  # (n,), by the network

    def of(self, chosen: np.ndarray) -> "Sights":
        return Sights(*(values[chosen] for values in self))


def is_wanted(asked: bool | None, checkpoint: str, views: int) -> bool:
    """For programs of released versions; the scripts ask the weights, by `settings.refines`."""
    return checkpoint == "base" and views <= MOST_VIEWS if asked is None else asked


def refine(
    images: Iterable[np.ndarray],
    out: dict[str, np.ndarray],
    camera_ids: Sequence[Hashable] | None = None,
    whole: tuple[int, ...] | None = None,
) -> dict[str, np.ndarray]:
    """The output of `Pi3.infer` for images (H, W, 3) uint8 with better cameras and points, or as it
    is where the images have too little in common.
    whole: the shape of the images that the network saw uncropped; by default the first one's.

    Views with equal `camera_ids` share a focal length; by default those of one image size do. Adds
    "intrinsics" (N, 3, 3), in pixels of the point maps, which lie on their rays, and "matched"
    (N,), false for views that share no point with another one and keep the network's pose.
    """
    points = out["local_points"]
    views = len(points)
    unit = float(np.median(points[..., 2]))
    grid = (points.shape[2], points.shape[1])
    features, sizes, shapes = [], [], []
    for image in tqdm(images, "find features", views, **BAR):
        shapes.append(image.shape)
        found, size = _find_features(image, window(image.shape, whole or shapes[0], grid))
        features.append(found)
        sizes.append(size)
    size = np.array(sizes)
    if camera_ids is None:
        camera_ids = [tuple(sorted(shape[:2])) for shape in shapes]
    ranked = [name for name, _ in Counter(camera_ids).most_common()]
    camera = np.array([ranked.index(name) for name in camera_ids])
    intrinsics = intrinsics_from_points(torch.from_numpy(points)).numpy()
    guesses = intrinsics[:, 0, 0] * size[:, 0] / grid[0]
    focal = np.array([np.median(guesses[camera == number]) for number in range(len(ranked))])
    sights = find_sights(features, size, points[..., 2] / unit, focal[camera])
    if not len(sights.view):
        return out
    poses = np.linalg.inv(out["camera_poses"].astype(np.float64))
    poses[:, :3, 3] /= unit
    first = Cameras(poses[:, :3, :3], poses[:, :3, 3], np.ones(views), focal, camera)
    counts = np.bincount(sights.view, minlength=views)
    starts = [start for start in np.argsort(-counts)[: max(1, TRIALS // views)] if counts[start]]
    total = len(starts) * views
    with tqdm(total=total, desc="estimate poses", miniters=0, smoothing=0, **BAR) as bar:
        found = [join_views(start, first, sights, bar) for start in starts]
    cameras, places, _ = min(found, key=lambda result: result[2])

    poses[:, :3, :3] = cameras.rotation
    poses[:, :3, 3] = cameras.place * unit
    poses = np.linalg.inv(poses).astype(np.float32)
    scale = cameras.scale[:, None, None] * bends(cameras, places, sights, size, points.shape[:3])
    depth = points[..., 2] * scale.astype(np.float32)
    intrinsics[:, [0, 1], [0, 1]] = cameras._focals()[:, None] * grid / size
    local = unproject(torch.from_numpy(depth), torch.from_numpy(intrinsics))
    world = transform(torch.from_numpy(poses), local)
    out = out | {"camera_poses": poses, "local_points": local.numpy(), "points": world.numpy()}
    return out | {"intrinsics": intrinsics, "matched": counts > 0}


def _find_features(image: np.ndarray, seen: Window) -> tuple[tuple, np.ndarray]:
    """What `sift` finds in the window of an image that the network saw, and the window's width and
    height. Both are in square pixels, of which the whole image would have PIXELS.
    """
    zoom = (PIXELS / (image.shape[0] * image.shape[1])) ** 0.5
    size = zoom * np.subtract(seen[2:], seen[:2])
    width, height = np.rint(size).astype(int).tolist()
    part = Image.fromarray(image).resize((width, height), Image.Resampling.LANCZOS, seen)
    places, descriptors = sift(np.asarray(part), FEATURES)
    places = (places + 0.5) * size / (width, height) - 0.5
    return (places, descriptors), size


def find_sights(
    features: list[tuple], size: np.ndarray, depth: np.ndarray, focal: float | np.ndarray
) -> Sights:
    """The points that several images share. depth: (N, h, w); size, focal: of all or of each."""
    first = np.cumsum([0] + [len(places) for places, _ in features])  # all features are numbered
    places = np.concatenate([places for places, _ in features])
    view_of = np.repeat(np.arange(len(features)), np.diff(first))
    sizes = np.broadcast_to(size, (len(features), 2))[view_of]
    centred = places - (sizes - 1) / 2
    focals = np.broadcast_to(focal, len(features))
    usual = float(np.median(focals))
    a, b = find_links(features, first, centred * (usual / focals[view_of, None]), usual)
    links = sparse.coo_matrix((np.ones(len(a)), (a, b)), (len(places), len(places)))
    point = sparse.csgraph.connected_components(links, directed=False)[1]
    seen = np.unique([a, b])
    view = view_of[seen]
    # A point that is twice in one image comes from a wrong match.
    keys = point[seen] * len(features) + view
    _, inverse, counts = np.unique(keys, return_inverse=True, return_counts=True)
    kept = ~np.isin(point[seen], point[seen][counts[inverse] > 1])
    seen = seen[kept]
    view = view[kept]
    column, row = pixels(places[seen], sizes[seen], depth.shape)
    number = np.unique(point[seen], return_inverse=True)[1]
    return Sights(view, number, centred[seen], depth[view, row, column])


def pixels(places: np.ndarray, size: np.ndarray, shape: tuple[int, ...]) -> np.ndarray:
    """Columns and rows (2, n), in depth maps (N, h, w), of places in images of this size."""
    return (places * shape[:0:-1] / size).astype(int).T


def find_links(
    features: list[tuple], first: np.ndarray, places: np.ndarray, focal: float
) -> np.ndarray:
    """Numbers (2, n) of features that two images share. first: number of the first feature of each
    image; places: of all features, from the middle.
    """
    pairs = []
    still = np.zeros(len(places), bool)
    for i, j in tqdm(list(combinations(range(len(features)), 2)), "match images", **BAR):
        pair = np.stack(matched(features[i], features[j])) + first[[i, j], None]
        way = np.linalg.norm(places[pair[0]] - places[pair[1]], axis=1)
        # What stands still while the rest moves is fixed to the camera, or drawn over the image.
        if (way > 5).sum() > 0.3 * len(way):
            still[pair[:, way < 1.5]] = True
        pairs.append(pair)
    links = [np.empty((2, 0), int)]
    for pair in tqdm(pairs, "verify matches", **BAR):
        pair = pair[:, ~still[pair].any(0)]
        if pair.shape[1] < FEWEST:
            continue
        a, b = places[pair] / focal
        _, fits = essential_matrix(a, b, RANSAC_ERROR / focal)
        if fits.sum() >= FEWEST:
            links.append(pair[:, fits])
    return np.concatenate(links, 1)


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


def bends(
    cameras: Cameras, points: np.ndarray, sights: Sights, size: np.ndarray, shape: tuple[int, ...]
) -> np.ndarray:
    """Factors (N, h, w) that bend the network's depth towards the points around their places."""
    errors = errors_of(cameras, points, sights)
    weights = 1 / (1 + np.square(errors).sum(1))  # what fits badly hardly counts
    size = np.broadcast_to(size, (shape[0], 2))[sights.view]
    column, row = pixels(sights.place + (size - 1) / 2, size, shape)
    sums = np.zeros((2, *shape))  # of the logarithms, and of their weights
    np.add.at(sums[0], (sights.view, row, column), weights * DEPTH_ERROR * errors[:, 2])
    np.add.at(sums[1], (sights.view, row, column), weights)
    reach = BEND_REACH * shape[2]
    sums = 2 * np.pi * reach**2 * gaussian_filter(sums, (0, 0, reach, reach), mode="constant")
    return np.exp(sums[0] / (sums[1] + 1))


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
        focal = cameras._focals()[new]
        K = np.diag([focal, focal, 1])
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
    rays = np.c_[sights.place / cameras._focals()[view, None], np.ones(len(view))]
    seen = rays * (sights.depth * cameras.scale[view])[:, None] - cameras.place[view]
    world = np.einsum("nba,nb->na", cameras.rotation[view], seen)
    sums = np.zeros((count, 3))
    np.add.at(sums, sights.point, world)
    return sums / np.maximum(np.bincount(sights.point, minlength=count), 1)[:, None]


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
    focal_errors = np.r_[FOCAL_ERROR, np.full(np.size(focal) - 1, _OTHER_FOCAL_ERROR)]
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

    def solve(self, damping: float) -> tuple[np.ndarray, np.ndarray]:
        """The changes of the cameras and of the points, by the Schur complement H - W' V^-1 W."""
        V = self.V * (1 + damping * np.eye(3)) + 1e-9 * np.eye(3)
        root = np.linalg.inv(np.linalg.cholesky(V))  # V^-1 = root' root
        blocks = root.repeat(self.lengths, 0) @ self.W
        slope = (root @ self.slope_of_points).ravel()
        Y = self._matrix(blocks, self.view, self.lengths)
        reduced = self.H - self.tie @ self._gram(blocks) @ self.tie.T
        reduced[np.diag_indices_from(reduced)] += damping * self.H.diagonal() + 1e-9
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
    return Cameras(
        Rotation.from_rotvec(of_views[:, :3]).as_matrix() @ cameras.rotation,
        cameras.place + of_views[:, 3:6],
        cameras.scale * np.exp(of_views[:, 6]),
        cameras.focal * np.exp(of_focal).reshape(np.shape(cameras.focal)),
        cameras.camera,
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
    focal = cameras._focals()[sights.view, None]
    return np.c_[(focal * places - sights.place) / PIXEL_ERROR, depth / DEPTH_ERROR]


def derivatives(cameras: Cameras, points: np.ndarray, sights: Sights) -> tuple[np.ndarray, ...]:
    """Of the errors by camera (n, 3, 7), by focal length (n, 3, 1) and by point (n, 3, 3)."""
    world, places, z = project(cameras, points, sights)
    focal = cameras._focals()[sights.view, None]
    of_seen = np.zeros((len(z), 3, 3))
    of_seen[:, [0, 1], [0, 1]] = 1
    of_seen[:, :2, 2] = -places
    of_seen[:, :2] *= focal[..., None] / PIXEL_ERROR
    of_seen[:, 2, 2] = 1 / DEPTH_ERROR
    of_seen /= z[:, None, None]
    of_cameras = np.zeros((len(z), 3, 7))  # rotation, place and scale
    of_cameras[:, :, :3] = np.cross(world[:, None], of_seen)
    of_cameras[:, :, 3:6] = of_seen
    of_cameras[:, 2, 6] = -1 / DEPTH_ERROR
    of_focal = np.c_[focal * places / PIXEL_ERROR, np.zeros(len(z))][..., None]
    return of_cameras, of_focal, of_seen @ cameras.rotation[sights.view]
