"""Checks that images, depth and cameras are consistent, and diagnoses the fault if they are not.

Feature matches between two images show how the camera moved. Reprojecting the points with depth,
intrinsics and poses must reproduce the matches; without poses, a single fitted pose must explain
them all. Also, depth edges must lie on image edges, surfaces must be flat, and the principal point
must be near the image centre. Each test yields an error. A "reading" is another interpretation of
the files, such as mirrored depth. The reading that clearly lowers the errors identifies the fault.
"""

from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any, NamedTuple

import cv2
import numpy as np

from .. import verdict
from ..errors import plural
from ..files.cameras import other_size

SIDE = 320  # longer side, in pixels, of the images in which keypoints are detected
EDGES = 160  # image width, in pixels, at which edges and planes are analysed
POINTS = 1000  # maximum number of keypoints per image
PAIRS = 12  # number of image pairs to compare
GAPS = (1, 2, 4, 8, 16)  # frame offsets to try between the two images of a pair
# Target displacement of a pair's matches, as a fraction of the width
NEAR = 0.08  # with poses: small, because pose errors grow with the motion
FAR = 0.25  # without poses: only large motion reveals faults in depth and intrinsics
LEAST = 25  # minimum number of matches in a pair
MOST = 200  # maximum number of matches used per pair
_REACH = 0.025  # radius filled with a lidar point's depth, as a fraction of the width
CELLS = 40  # grid cells across the width; keeping one match per cell weights objects by area
WIDE = 0.3  # matches that span less than this fraction of the width may all be on one moving object
CHANCE = 0.0003  # best possible keypoint accuracy, as a fraction of the width
FLOOR = 0.4  # errors below this many pixels are no evidence for another reading
AGREES = 0.03  # largest reprojection error of an inlier, as a fraction of the width
ENOUGH = 100  # minimum number of matches with depth needed to report a reading
ON_EDGES = 0.62  # a mean edge rank up to this is chance level; correct depth has 0.65 to 0.85
SURE = 0.7  # inlier fraction that a reading needs in order to be reported
CLEAR = 0.1  # minimum drop in log error for another reading to be accepted
CLEAR_UNIT = 1.0  # the same for another depth unit, which is hard to detect with little motion
POSED = 0.2  # weight of the errors under the given poses, which are noisier than the others
SIMPLE = 0.05  # margin by which a reading must beat one that is listed before it
NOISE = 0.15  # minimum standard deviation assumed for the drops in log error
OFF = 0.1  # tolerated log ratio between the scales of depth and poses in correct data
HALF = np.array([[0, 0, 0.5], [0, 0, 0.5], [0, 0, 0]])  # half-pixel shift of the principal point
UNITS = (0.001, 0.01, 0.1, 1, 10, 100, 256, 1000, 4000, 5000, 10000)  # common units per metre
DISTANCES = "the maps contain distances from the camera, not depth along z"
RESIZED = "depth was resized with interpolation, which puts points between surfaces at their edges"
FADED = "depth drops near its holes, as if resized with interpolation: use nearest neighbour"
WIDEST = 170  # degrees: no pinhole camera has a larger field of view


class View(NamedTuple):
    """A frame, downscaled so that its longer side is at most SIDE pixels."""

    image: np.ndarray  # (H, W, 3) uint8 RGB
    depth: np.ndarray  # (H, W) metres, 0: unknown
    intrinsics: np.ndarray  # (3, 3) in pixels, with pixel centres at integer coordinates
    pose: np.ndarray  # (4, 4) camera to world, OpenCV's axes
    ranks: np.ndarray  # (h, EDGES) percentile rank of the image gradient's magnitude, 0 to 1
    bend: float = 0.0  # radial distortion, see `lens`
    is_scattered: bool = False  # whether the depth is sparse, such as lidar points


Frames = Callable[[int], View]  # maps a frame index to its view


class Match(NamedTuple):
    """Matched keypoints between the frames with the indices `a` and `b`."""

    a: int
    b: int
    p: np.ndarray  # (n, 2) pixels in frame a
    q: np.ndarray  # (n, 2) pixels in frame b


class Reading(NamedTuple):
    """An alternative interpretation of the files, and the fault to report if it fits better."""

    fault: str  # the message; {size} is replaced by the ratio from `other_size`
    frames: Callable = lambda frames, count: frames  # (frames, frame count) -> reinterpreted frames
    options: dict = {}
    errors: tuple[str, ...] = ()  # the keys of ERRORS that this reading affects


def small(
    image: np.ndarray, depth: np.ndarray, K: np.ndarray, pose: np.ndarray, side: int = SIDE
) -> View:
    """Builds a `View` of a frame, downscaled so that its longer side is at most `side` pixels."""
    height, width = depth.shape
    scale = min(1, side / max(height, width))
    size = max(1, round(scale * width)), max(1, round(scale * height))
    K = np.diag([size[0] / width, size[1] / height, 1]) @ (K + HALF) - HALF
    image = cv2.resize(image, size, interpolation=cv2.INTER_AREA)
    in_patches = _is_in_patches(depth)
    depth = cv2.resize(depth.astype(np.float32), size, interpolation=cv2.INTER_NEAREST)
    depth = np.where(np.isfinite(depth), depth, np.float32(0))
    measured = np.count_nonzero(depth)
    depth = np.where(depth > 0, depth, cv2.dilate(depth, np.ones((5, 5))))  # densify sparse depth
    is_scattered = measured < 0.5 * np.count_nonzero(depth) and not in_patches
    rows = max(1, round(EDGES * height / width))
    tiny = cv2.resize(image, (EDGES, rows), interpolation=cv2.INTER_AREA)
    tiny = cv2.GaussianBlur(tiny.astype(np.float32), (0, 0), 0.8)
    change = np.hypot(cv2.Sobel(tiny, cv2.CV_32F, 1, 0), cv2.Sobel(tiny, cv2.CV_32F, 0, 1))
    ranks = cv2.equalizeHist(cv2.convertScaleAbs(change.max(2))) / np.float32(255)
    return View(image, depth, K, pose, ranks, is_scattered=bool(is_scattered))


def filled(view: View, depth: np.ndarray) -> View:
    """Fills each depth hole in the downscaled `view` from a nearby point of the full-size `depth`.

    Does so only if `depth` (H, W) consists of isolated points, as from lidar. Few such points
    survive downscaling, and hardly any coincide with a matched keypoint.
    """
    if _is_in_patches(depth) or not (depth > 0).any():
        return view
    height, width = view.depth.shape
    v, u = np.nonzero(depth > 0)
    points = np.zeros_like(view.depth)
    points[v * height // depth.shape[0], u * width // depth.shape[1]] = depth[v, u]
    distance, nearest = cv2.distanceTransformWithLabels(
        (points == 0).astype(np.uint8), cv2.DIST_L2, 5, labelType=cv2.DIST_LABEL_PIXEL
    )
    around = points[points > 0][nearest - 1] * (distance <= _REACH * width)
    return view._replace(depth=np.where(view.depth > 0, view.depth, around), is_scattered=True)


def _is_in_patches(depth: np.ndarray) -> bool:
    known = (depth > 0).astype(np.uint8)
    # Fraction of depth in full 2 x 2 patches: 18 % for KITTI, 41 % for a camera with gridded holes
    return bool(cv2.erode(known, np.ones((2, 2))).sum() > 0.3 * known.sum())


# ------------------------------------------------------------------------------ points in common


def find_matches(
    frames: Frames, count: int, far: float = NEAR, pairs: int = PAIRS, gaps: Sequence[int] = GAPS
) -> list[Match]:
    """Returns the matches of up to `pairs` frame pairs, spread evenly over the `count` frames.

    For each pair, tries the frame offsets in `gaps` until the keypoints' median displacement
    exceeds `far` times the image width. If it never does, uses the last offset with enough matches.
    Offsets below half of the previous pair's offset are not tried.
    """

    @cache
    def found(number: int) -> tuple[np.ndarray, Any]:
        grey = cv2.cvtColor(frames(number).image, cv2.COLOR_RGB2GRAY)
        sift = cv2.SIFT.create(POINTS, contrastThreshold=0.01, enable_precise_upscale=True)
        points, features = sift.detectAndCompute(grey, None)
        return np.array(cv2.KeyPoint.convert(points)), features

    matches, least = [], 1
    for start in np.unique(np.linspace(0, max(0, count - 2), pairs).astype(int)).tolist():
        best = None
        width = frames(start).image.shape[1]
        for gap in (gap for gap in gaps if gap >= least):
            other = start + gap if start + gap < count else start - gap
            common = common_points(*found(start), *found(other), width) if other >= 0 else None
            if common is None:
                continue
            best = Match(start, other, *common)
            if np.median(np.linalg.norm(best.p - best.q, axis=1)) > far * width:
                break
        matches += [best] if best else []
        least = abs(best.b - start) // 2 if best else 1  # the next pair will need a similar gap
    return matches


def common_points(
    p: np.ndarray, p_features: np.ndarray, q: np.ndarray, q_features: np.ndarray, width: int
) -> tuple[np.ndarray, np.ndarray] | None:
    """Matches the SIFT keypoints of two images and returns their positions (n, 2) in each.

    Matches on moving objects are included. Returns None if the matches are no evidence of the
    camera's motion.
    """
    if min(len(p), len(q)) < LEAST:
        return None
    likeness = p_features @ q_features.T / 512**2  # cosine similarity: SIFT's norm is 512
    second, first = np.partition(likeness, -2, 1)[:, -2:].T
    best = likeness.argmax(1)
    is_mutual = likeness.argmax(0)[best] == np.arange(len(best))
    sure = is_mutual & (1 - first < 0.8**2 * (1 - second))
    p, q = p[sure], q[best[sure]]
    _, first_in_cell = np.unique(p // (width / CELLS), axis=0, return_index=True)
    p, q = p[first_in_cell], q[first_in_cell]
    if len(p) < LEAST:
        return None
    is_right = (neighbours(p) & neighbours(q)).sum(1) >= 5  # true matches keep their neighbours
    p, q = p[is_right], q[is_right]
    # Points that do not move in the image: the camera is fixed, or they move along with it
    is_still = np.linalg.norm(p - q, axis=1) < 0.005 * width
    still = p[is_still]
    p, q = p[~is_still], q[~is_still]
    if len(p) < LEAST or extent(p)[0] < WIDE * width:
        return None
    if len(still) > len(p) / 4 and extent(still).prod() > extent(p).prod():  # a fixed camera
        return None
    step = len(p) // MOST + 1
    return p[::step], q[::step]


def neighbours(places: np.ndarray) -> np.ndarray:
    """Returns a mask (n, n) of the 9 nearest neighbours of each point (n, 2), itself included."""
    distances = np.linalg.norm(places[:, None] - places, axis=-1)
    return distances <= np.partition(distances, 8, 1)[:, 8:9]


def extent(places: np.ndarray) -> np.ndarray:
    """Returns the width and height between the 10 % and 90 % quantiles of positions (n, 2)."""
    low, high = np.quantile(places, (0.1, 0.9), axis=0)
    return high - low


def lens(view: View) -> np.ndarray | None:
    """Returns OpenCV distortion coefficients for `view`, or None if it has no distortion.

    The distortion is radial, and moves the image corners outwards by the fraction `view.bend`.
    """
    if not view.bend:
        return None
    corner = np.linalg.norm(np.divide(view.depth.shape[::-1], 2 * view.intrinsics.diagonal()[:2]))
    return np.array([view.bend / corner**2, 0, 0, 0])


def rays(view: View, places: np.ndarray) -> np.ndarray:
    """Unprojects pixel positions (n, 2) to camera-space points (n, 3) at depth 1."""
    xy = cv2.undistortPoints(places[:, None].astype(float), view.intrinsics, lens(view))[:, 0]
    return np.column_stack([xy, np.ones(len(xy))])


def project(view: View, points: np.ndarray) -> np.ndarray:
    """Projects camera-space points (n, 3) to pixels (n, 2); NaN for points behind the camera."""
    still = np.zeros(3)
    xy = cv2.projectPoints(points, still, still, view.intrinsics, lens(view))[0][:, 0]
    return np.where(points[:, 2:] > 0, xy, np.nan)


def points_of(view: View, match: Match) -> tuple[np.ndarray, np.ndarray]:
    """Returns the matches that have depth: points (n, 3) in camera a, pixels (n, 2) in image b."""
    u, v = np.rint(match.p).astype(int).T
    depth = view.depth[v, u]
    known = depth > 0
    return rays(view, match.p[known]) * depth[known, None], match.q[known].astype(float)


class Seen(NamedTuple):
    """The matched points of several frame pairs, concatenated."""

    points: np.ndarray  # (n, 3) in the first camera's coordinates
    rays: np.ndarray  # (n, 3) viewing rays in the second camera, at depth 1
    focal: np.ndarray  # (n, 2) the second camera's focal lengths, divided by the image width
    pair: np.ndarray  # (n,) the index of the point's pair in `matches`
    pixel: np.ndarray  # (n,) the size of a pixel, as a fraction of the image width


def see(frames: Frames, matches: Sequence[Match]) -> Seen:
    """Concatenates the matched points of all pairs that have enough points with depth."""
    parts = [(np.zeros((0, 3)), np.zeros((0, 3)), np.zeros((0, 2)), np.zeros(0, int), np.zeros(0))]
    for number, match in enumerate(matches):
        points, q = points_of(frames(match.a), match)
        if len(q) < LEAST / 2:
            continue
        b = frames(match.b)
        focal = np.broadcast_to(b.intrinsics.diagonal()[:2] / b.depth.shape[1], q.shape)
        pixel = np.full(len(q), 1 / b.depth.shape[1])
        parts.append((points, rays(b, q), focal, np.full(len(q), number), pixel))
    return Seen(*map(np.concatenate, zip(*parts, strict=True)))


def moves(frames: Frames, matches: Sequence[Match]) -> np.ndarray:
    """Returns each pair's relative pose (N, 4, 4), from its first camera to its second."""
    poses = [(frames(match.a).pose, frames(match.b).pose) for match in matches]
    a, b = np.array(poses).reshape(-1, 2, 4, 4).swapaxes(0, 1)
    return np.linalg.inv(b) @ a


def misses(seen: Seen, way: np.ndarray, floor: float = FLOOR) -> np.ndarray:
    """Returns the log reprojection errors (n,) under the relative poses `way` (see `moves`).

    The errors are fractions of the image width, clamped to at least `floor` pixels.
    """
    there = np.einsum("nij,nj->ni", way[seen.pair, :3, :3], seen.points)
    there += way[seen.pair, :3, 3]
    depth = np.where(there[:, 2:] > 0, there[:, 2:], np.nan)
    error = np.linalg.norm((there / depth - seen.rays)[:, :2] * seen.focal, axis=1)
    return np.log(np.nan_to_num(error, nan=1).clip(np.maximum(CHANCE, floor * seen.pixel), 1))


def misses_at_best(frames: Frames, match: Match) -> np.ndarray:
    """Returns the log reprojection errors (n,) of one frame pair, under a pose fitted by PnP.

    The errors are fractions of the image width.
    """
    b = frames(match.b)
    points, q = points_of(frames(match.a), match)
    if len(q) < LEAST / 2:
        return np.full(1, np.nan)
    camera = (b.intrinsics, lens(b))
    limit = 0.01 * b.depth.shape[1]
    try:
        _, turn, shift, _ = cv2.solvePnPRansac(
            points, q, *camera, None, None, False, 100, limit, flags=cv2.SOLVEPNP_AP3P
        )
        for _ in range(3):
            there = project(b, points @ cv2.Rodrigues(turn)[0].T + shift.T)
            error = np.linalg.norm(there - q, axis=1) / b.depth.shape[1]
            error = np.log(np.nan_to_num(error, nan=1).clip(CHANCE, 1))
            near = error <= np.median(error) + np.log(2)
            turn, shift = cv2.solvePnPRefineLM(points[near], q[near], *camera, turn, shift)
    except cv2.error:  # no pose fits the matches
        return np.zeros(len(q))
    return error.clip(min=np.log(FLOOR / b.depth.shape[1]))


def agreeing(frames: Frames, matches: Sequence[Match], posed: bool) -> tuple[float, int]:
    """Returns the fraction of matches that are reprojection inliers, and the number tested.

    Only matches with depth are tested. The fraction is NaN if there are too few of them.
    posed: if True, reproject with the given poses. If False, fit the poses, and use a third of the
    inlier threshold.
    """
    agreed, points = 0, 0
    for match in matches:
        _, places = points_of(frames(match.a), match)
        if len(places) < LEAST / 2:
            continue
        width = frames(match.b).depth.shape[1]
        if posed:
            errors = misses(see(frames, [match]), moves(frames, [match]))
            agrees = errors < np.log(max(AGREES, 2 / width))
        else:
            agrees = misses_at_best(frames, match) < np.log(max(AGREES / 3, 2 / width))
            if agrees.any() and extent(places[agrees])[0] < WIDE * width:
                agrees[:] = False  # the fitted pose may belong to a moving object
        agreed += int(agrees.sum())
        points += len(places)
    return agreed / points if points >= verdict.POINTS else np.nan, points


def seen_from(a: View, b: View) -> np.ndarray:
    """Warps the image of `b` into the view of `a`, using a's depth: (H, W, 3), black if unknown."""
    v, u = np.nonzero(a.depth)
    points = rays(a, np.column_stack([u, v])) * a.depth[v, u, None]
    move = np.linalg.inv(b.pose) @ a.pose
    there = project(b, points @ move[:3, :3].T + move[:3, 3])
    places = np.full((*a.depth.shape, 2), -1, np.float32)
    places[v, u] = np.nan_to_num(there, nan=-1)
    return cv2.remap(b.image, places, None, cv2.INTER_NEAREST)


# ------------------------------------------------------------------------------ edges and planes


def depth_edges(view: View) -> np.ndarray:
    """Returns a map (h, EDGES) float32 that is 1 at depth discontinuities.

    Slanted planes are excluded, however steep, because 1 / depth is linear on them.
    """
    size = view.ranks.shape[::-1]
    depth = view.depth
    if depth.shape[1] > EDGES:
        depth = cv2.resize(depth, size, interpolation=cv2.INTER_NEAREST)
    low, high = cv2.erode(depth, np.ones((3, 3))), cv2.dilate(depth, np.ones((3, 3)))
    edges = (low > 0) & (high > 1.08 * low)
    near, here, far = 1 / low[edges], 1 / depth[edges], 1 / high[edges]
    edges[edges.copy()] = np.abs(near + far - 2 * here) > 0.5 * (near - far)
    return cv2.resize(edges.astype(np.float32), size, interpolation=cv2.INTER_NEAREST)


def edge_ranks(view: View, least: int = 40) -> np.ndarray:
    """Scores how well depth edges align with image edges, for each shift of the depth map.

    A score is the mean percentile rank of the image gradient at the depth edges. The result is
    (41, 41), for shifts of -20 to 20 pixels down and right. It is NaN if the depth is sparse, has
    at most `least` edge pixels, or has edges on 20 % or more of its pixels.
    """
    edges = depth_edges(view)[2:-2, 2:-2]  # many images have a border
    is_dense = not view.is_scattered and (view.depth > 0).mean() >= 0.3
    if not is_dense or not least < edges.sum() < 0.2 * edges.size:
        return np.full((41, 41), np.nan)
    around = np.pad(view.ranks[2:-2, 2:-2], 20, constant_values=0.5)
    return cv2.matchTemplate(around, edges, cv2.TM_CCORR) / edges.sum()


def edge_errors(views: Sequence[View]) -> np.ndarray:
    """Returns an error per view, which is high if the image has weak gradients at the depth edges.

    The errors are scaled down if there are only one or two views. Without that, 9 of 91 correct
    photographs were rejected when checked alone.
    """
    weight = 6 if len(views) > 2 else 2.5
    ranks = np.array([edge_ranks(view)[19:22, 19:22].max() for view in views])
    return -weight * ranks.clip(min=ON_EDGES)


def in_rows(depth: np.ndarray, *steps: int) -> np.ndarray:
    """Samples groups of pixels along the rows and columns, and returns their depths.

    steps: the distances in pixels between consecutive members of a group. The result is
    (1 + len(steps), n), for the n groups in which every pixel has valid depth.
    """
    offsets = np.cumsum([0, *steps])
    found = []
    for rows in (depth, depth.T):
        length = max(0, rows.shape[1] - offsets[-1])
        some = np.stack([rows[:, offset : offset + length] for offset in offsets])
        found.append(some[:, (some > 0).all(0)])
    return np.concatenate(found, 1)


def bumps(views: Sequence[View]) -> np.ndarray:
    """Measures how far the flattest surfaces in the depth maps deviate from planes.

    Returns two log errors: one over all surfaces, and one over slanted surfaces only. An error is
    NaN if there is no such surface. On a plane, 1 / depth is linear in the pixel position.
    """
    step = max(1, round(views[0].depth.shape[1] / EDGES))
    found = [in_rows(view.depth[::step, ::step], EDGES // 8, EDGES // 8) for view in views]
    one, middle, other = np.concatenate(found, 1)
    bump = np.abs(middle / one + middle / other - 2)
    parts = bump, bump[np.abs(np.log(one / other)) > 0.1]
    flattest = np.array([np.quantile(it, 0.1) if len(it) > 1000 else np.nan for it in parts])
    # Values of 0.15 or more come from depth edges, not from surfaces
    return np.log(np.where(flattest < 0.15, flattest.clip(max=0.05) + 0.001, np.nan))


def is_resized(depths: Sequence[np.ndarray]) -> bool:
    """Returns whether the depth maps (H, W) were upsampled with interpolation.

    In such maps, the middle of most edges has a depth between those of the two sides. Do not use
    this on laser scans, which look the same.
    """
    shares = []
    for depth in depths:
        before, one, middle, other, after = 1 / in_rows(depth, 8, 4, 4, 8)
        # On a plane, such as the ground near the horizon, 1 / depth keeps the same slope
        levels_off = np.maximum(abs(one - before), abs(after - other)) < 0.7 * abs(other - one)
        edge = levels_off & (np.abs(np.log(other / one)) > 0.3)
        between = np.abs(np.log(middle / one)[edge] / np.log(other / one)[edge] - 0.5)
        if len(between) > 200 and (depth > 0).mean() > 0.5:
            shares.append((between < 0.3).mean())
    return bool(shares) and float(np.median(shares)) > 0.66


def fades_into_holes(depths: Sequence[np.ndarray]) -> bool:
    """Returns whether the depth maps (H, W) were interpolated with the zeros in their holes.

    The pixel beside a hole is then often much nearer than the next one. Downscaling by an even
    factor averages four pixels, of which only one or two are valid in sparse depth, so some pixels
    get exactly half of their neighbour's depth.
    """
    faded = []
    for depth in depths:
        rows = np.concatenate([depth, depth[:, ::-1]])
        hole, rim, inner = rows[:, :-2], rows[:, 1:-1], rows[:, 2:]
        at_hole = (hole == 0) & (rim > 0) & (inner > 0)
        ratios = rim[at_hole] / inner[at_hole]
        if len(ratios) > 100:
            faded.append((ratios < 0.8).mean() > 0.25 or (abs(ratios - 0.5) < 0.015).mean() > 0.03)
    return bool(2 * sum(faded) > len(faded))


def field_of_view(focal: float, length: float = 1.0) -> float:
    """Returns the field of view in degrees across an image side of `length`."""
    return float(np.degrees(2 * np.arctan2(length / 2, abs(focal))))


# ------------------------------------------------------------------------------ other readings


def each(change: Callable[[View], dict]) -> Callable[[Frames, int], Frames]:
    """Returns a `Reading.frames` function that updates each view's fields with `change(view)`."""
    return lambda frames, count: cache(lambda n: frames(n)._replace(**change(frames(n))))


def others(part: str, what: str, errors: tuple[str, ...] = ()) -> list[Reading]:
    """Returns the ways in which `part`, such as "depth", may be paired with the wrong images.

    Each `Reading` undoes one: an offset of up to 3 frames, reversed order or alphabetical order.
    what: the start of the fault's message, such as "depth is".
    """

    def read(order: Callable[[np.ndarray], np.ndarray]) -> Callable[[Frames, int], Frames]:
        def other(frames: Frames, count: int) -> Frames:
            numbers = order(np.arange(count)).clip(0, count - 1).tolist()

            def frame(number: int) -> View:
                view, source = frames(number), frames(numbers[number])
                if source.depth.shape != view.depth.shape:  # not a frame of the same video
                    return view
                return view._replace(**{part: getattr(source, part)})

            return frame

        return other

    orders = {}
    for by in (1, -1, 2, -2, 3, -3):
        frames = plural(abs(by), "frame")
        orders[f"from {frames} {'later' if by > 0 else 'earlier'}"] = partial(np.add, -by)
    orders["in reverse order"] = np.flip
    orders["sorted alphabetically (1, 10, 2)"] = lambda n: n.astype(str).argsort().argsort()
    words = f"{what} {{}}: files with the same name belong to different frames"
    return [Reading(words.format(it), read(by), errors=errors) for it, by in orders.items()]


def as_depth(view: View) -> dict:
    """Converts a view's map from ray distances to depth along z."""
    places = np.indices(view.depth.shape)[::-1].reshape(2, -1).T
    lengths = np.linalg.norm(rays(view, places), axis=1)
    return {"depth": view.depth / lengths.reshape(view.depth.shape)}


def inverse(depth: np.ndarray) -> np.ndarray:
    known = depth > 0
    middle = np.median(depth[known]) if known.any() else 0
    return np.divide(middle**2, depth, where=known, out=np.zeros_like(depth))


def warped(x: float = 1, y: float = 1, right: float = 0, down: float = 0) -> Callable:
    """Returns a `Reading.frames` function that scales and shifts the depth maps in the image plane.

    x, y: scale factors about the centre. right, down: shifts, as fractions of the width.
    """

    def change(view: View) -> dict:
        height, width = view.depth.shape
        move = np.array([[x, 0, (1 - x) * (width - 1) / 2], [0, y, (1 - y) * (height - 1) / 2]])
        move[:, 2] += right * width, down * width
        return {"depth": cv2.warpAffine(view.depth, move, (width, height), flags=cv2.INTER_NEAREST)}

    return each(change)


def beside(frames: Frames, count: int) -> Frames:
    """Returns the frames with their depth maps shifted so that depth and image edges align."""
    some = np.linspace(0, count - 1, min(count, 8)).astype(int).tolist()
    ranks = np.ma.masked_invalid([edge_ranks(frames(n)) for n in some]).mean(0).filled(0)
    if not ranks.max() > ranks[20, 20] + 0.05:
        return frames
    y, x = np.subtract(np.unravel_index(ranks.argmax(), ranks.shape), 20) / EDGES
    return warped(right=x, down=y)(frames, count)


def camera(*order: int) -> Callable:
    """Returns a `Reading.frames` function that permutes (fx, fy, cx, cy) by `order`."""

    def change(view: View) -> dict:
        fx, fy, cx, cy = view.intrinsics[[0, 1, 0, 1], [0, 1, 2, 2]][list(order)]
        return {"intrinsics": np.array([[fx, 0, cx], [0, fy, cy], [0, 0, 1]])}

    return each(change)


def zoomed(by: float) -> Callable:
    """Returns a transform of the frames that divides their focal lengths by `by`."""
    return each(lambda view: {"intrinsics": view.intrinsics / [[by, 1, 1], [1, by, 1], [1, 1, 1]]})


def normalised(view: View) -> np.ndarray:
    """A view's intrinsics in units of its width and height."""
    height, width = view.depth.shape
    return (view.intrinsics + HALF) / [[width], [height], [1]]


def resized(view: View) -> dict:
    size = other_size(normalised(view)) or 1
    return {"intrinsics": view.intrinsics / [[size], [size], [1]]}


def centred(view: View) -> dict:
    if np.abs(normalised(view)[:2, 2] - 0.5).max() < 0.05:  # many cameras have a small offset
        return {}
    K = view.intrinsics.copy()
    K[:2, 2] = np.array(view.depth.shape[::-1]) / 2 - 0.5
    return {"intrinsics": K}


MIRRORED = "depth is mirrored"
UPSIDE_DOWN = "depth is upside down"
BESIDE = "depth is not aligned with the image: it is shifted"
OTHER = "depth is not aligned: it comes from another camera"
SIZE = "the intrinsics are for images of about {size:.3g} times this size"
CUT = "the principal point refers to the images before cropping"
DEPTH = ("edges", "pairs")  # the cheaper one first
CAMERA = ("pairs",)
READINGS = [  # alternative interpretations of depth and intrinsics
    Reading(DISTANCES, each(as_depth), errors=("pairs", "planes")),
    Reading(
        "the maps contain disparities or inverse depth, not depth",
        each(lambda view: {"depth": inverse(view.depth)}),
        errors=("pairs", "planes"),
    ),
    Reading(MIRRORED, warped(x=-1), errors=DEPTH),
    Reading(BESIDE, beside, errors=DEPTH),
    Reading(UPSIDE_DOWN, warped(y=-1), errors=DEPTH),
    *others("depth", "depth is", DEPTH),
    *[Reading(OTHER, warped(by, by), errors=DEPTH) for by in (0.9, 1.1)],
    Reading("cx and cy are swapped", camera(0, 1, 3, 2), errors=("pairs", "middle")),
    Reading("fx, fy and cx, cy are swapped", camera(2, 3, 0, 1), errors=("pairs", "middle")),
    Reading(SIZE, each(resized), errors=("pairs", "middle")),
    Reading(CUT, each(centred), errors=CAMERA),
    *[
        Reading(f"the focal length is about {by:.2g}x the true value", zoomed(by), errors=CAMERA)
        for by in (1.3, 0.77, 1.15, 0.87, 1.5, 0.67, 2, 0.5)
    ],
    *[
        Reading(
            "the images still have lens distortion",
            each(lambda _, by=by: {"bend": by}),
            errors=CAMERA,
        )
        for by in (-0.2, -0.14, -0.07, 0.07, 0.14, 0.2)
    ],
]


# ------------------------------------------------------------------------------ the search


def pose_errors(frames: Frames, matches: Sequence[Match], floor: float = FLOOR) -> np.ndarray:
    """Returns each frame pair's mean log reprojection error (N,) under the given poses.

    The error is NaN for a pair with too few points that have depth.
    """
    return in_pairs(see(frames, matches), moves(frames, matches), floor)


def in_pairs(seen: Seen, way: np.ndarray, floor: float = FLOOR) -> np.ndarray:
    """Returns each frame pair's mean log reprojection error (N,) under the relative poses `way`."""
    counts = np.bincount(seen.pair, minlength=len(way))
    sums = np.bincount(seen.pair, misses(seen, way, floor), len(way))
    return sums / np.where(counts, counts, np.nan)


# Functions (frames, matches, indices of sampled frames) -> log errors
ERRORS: dict[str, Callable] = {
    # Each pair's mean reprojection error under its best-fitting pose
    "pairs": lambda frames, matches, _: np.array(
        [misses_at_best(frames, match).mean() for match in matches]
    ),
    "edges": lambda frames, _, numbers: edge_errors([frames(n) for n in numbers]),
    "planes": lambda frames, _, numbers: bumps([frames(n) for n in numbers]),
    # The offset of the principal point from the image centre
    "middle": lambda frames, *_: np.log(
        np.abs(normalised(frames(0))[:2, 2] - 0.5).max(keepdims=True) + 0.02
    ),
}


def gain(now: np.ndarray, then: np.ndarray) -> float:
    """Returns the mean improvement from the current errors `now` to the candidate errors `then`.

    The mean is shrunk towards 0 by its standard error, so that noise does not count as a gain.
    """
    falls = now - then
    falls = falls[np.isfinite(falls)]
    if not falls.size:
        return 0.0
    chance = np.hypot(falls.std(), NOISE) / np.sqrt(falls.size)
    return float(falls.mean() - falls.mean().clip(-chance, chance))


def nearer(frames: Frames, factor: float) -> Frames:
    """Returns the frames with their camera positions divided by `factor`."""
    scale = np.array([[1, 1, 1, 1 / factor]] * 3 + [[1, 1, 1, 1]])
    return each(lambda view: {"pose": view.pose * scale})(frames, 0)


def fit_unit(
    frames: Frames, matches: Sequence[Match], seen: Seen
) -> tuple[Frames, np.ndarray, float]:
    """Fits the scale factor that makes the depth consistent with the poses.

    Returns the frames with their camera positions divided by the factor, each pair's mean log
    reprojection error, and the factor. The factor is reported as 1 unless it fits clearly better.
    """
    way = moves(frames, matches)
    turned = np.einsum("nij,nj->ni", way[seen.pair, :3, :3], seen.points)
    turned = np.cross(seen.rays, turned)
    off = np.cross(seen.rays, way[seen.pair, :3, 3])  # factor * turned + off is 0 on a ray
    factors = -(turned * off).sum(1) / (turned**2).sum(1).clip(1e-12)
    factor = float(np.median(np.append(factors[factors > 0], 1)))
    now = in_pairs(seen, way)
    way[:, :3, 3] /= factor
    then = in_pairs(seen, way)
    if abs(np.log(factor)) < OFF:  # a small calibration error: correct it, but do not report it
        return nearer(frames, factor), then, 1.0
    if gain(now, then) > CLEAR_UNIT:
        return nearer(frames, factor), then, factor
    return frames, now, 1.0


def gives_up(seen: Seen, way: np.ndarray, other: np.ndarray) -> bool:
    """Returns whether the relative poses `other` lose most of the inliers of the poses `way`.

    If so, those inliers are the background, and `other` fits a moving object.
    """
    agreed = misses(seen, way) < np.log(AGREES)
    kept = agreed & (misses(seen, other) < np.log(AGREES))
    return bool(agreed.sum() > 0.1 * len(agreed) and kept.sum() < 0.5 * agreed.sum())


def find_faults(
    frames: Frames,
    count: int,
    matches: Sequence[Match],
    poses: Sequence[Reading] = (),
    is_centred: bool = True,
) -> tuple[list[Reading], Frames, float]:
    """Searches for other interpretations of the files (`Reading`) that fit clearly better.

    Returns the readings found, in the order applied, the corrected frames, and the factor by which
    the depth was too small for the poses.
    poses: the pose interpretations to try, starting with the unchanged poses. Empty if the frames
    have no poses.
    is_centred: False if the principal point is known to be off centre. Only matches can then
    implicate the intrinsics.
    """
    if len(matches) > (0 if poses else 2):  # poses fitted to one or two pairs suit many readings
        found, better, factor = search(frames, count, matches, poses)
        share, points = agreeing(better, matches, bool(poses))
        is_sure = share >= SURE
        # Without poses the tolerance is tighter: a correct real sequence has only 62 % inliers
        if found and not poses:
            before, _ = agreeing(frames, matches, posed=False)
            is_sure |= share >= max(verdict.BAD, before + CLEAR)
        if not found or (is_sure and points >= ENOUGH):
            return found, better, factor
    # Too few matches, or some are on moving objects: search again without the matches
    return search(frames, count, [], (), is_centred)


def search(
    frames: Frames,
    count: int,
    matches: Sequence[Match],
    poses: Sequence[Reading],
    is_centred: bool = True,
) -> tuple[list[Reading], Frames, float]:
    """Greedily applies the interpretations (`Reading`) that lower the errors the most.

    Returns the same values as `find_faults`, but does not check that the result has enough inliers.
    """
    numbers = [match.a for match in matches]
    numbers = numbers or np.linspace(0, count - 1, min(count, 8)).astype(int).tolist()
    fits = lambda errors: (errors > np.log(0.01)).sum() <= len(errors) / 2
    # A correction by less than a factor of 2.7 may be due to the focal length instead of the unit
    is_unit = lambda by: not 0 < abs(np.log(by)) < 1
    found, factor = [], 1.0
    seen = see(frames, matches)
    posed = in_pairs(seen, moves(frames, matches))
    for _ in range(3 if poses else 1):
        if found and fits(posed):
            break  # any remaining error is small compared with the fault already found
        now = {name: errors(frames, matches, numbers) for name, errors in ERRORS.items()}
        best, most, settled = None, CLEAR, False
        for reading in [*poses, *READINGS]:
            if reading is READINGS[0] and settled:
                break
            if "middle" in reading.errors and not is_centred:
                continue
            total, new, errors, by = 0.0, seen, posed, 1.0
            try:
                other = reading.frames(frames, count)
                if poses:
                    if reading.errors:  # otherwise the reading changes only the poses
                        new = see(other, matches)
                    other, errors, by = fit_unit(other, matches, new)
                    total = POSED * gain(posed, errors)
                    if total > 0 and gives_up(seen, moves(frames, matches), moves(other, matches)):
                        continue
                for name in reading.errors:
                    if name == "middle" and matches and total <= 0:
                        break  # the matches do not support this reading; images may be cropped
                    if total > -CLEAR / 4:  # the right reading makes no error clearly worse
                        total += gain(now[name], ERRORS[name](other, matches, numbers))
            except ValueError:
                continue  # the values are invalid under this reading
            if total > most:
                most = total + SIMPLE
                best = (reading, other, new, errors, by) if reading.fault or by != 1 else None
                settled = best is not None and fits(errors) and is_unit(by)
        if not best:
            break
        size = other_size(normalised(frames(0))) or 1
        reading, frames, seen, posed, by = best
        factor *= by
        found.append(reading._replace(fault=reading.fault.format(size=size)))
    return found, frames, factor


def usual_unit(units: float, off: float = 0.05) -> float:
    """Rounds an estimated depth or pose scale to a common value, such as 1000 for millimetres.

    units: the scale, in stored units per metre. If no value in UNITS has |log(value / units)| below
    `off`, returns `units` rounded to three significant digits.
    """
    usual = min(UNITS, key=lambda usual: abs(np.log(usual / units)))
    return usual if abs(np.log(usual / units)) < off else float(f"{units:.3g}")
