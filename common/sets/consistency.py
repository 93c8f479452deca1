"""Do images, depth and cameras fit together, and if not, how else can the same files be read?

Points that two images have in common show how the camera moved, and depth, camera matrix and poses
must move them to the same places. Without poses, there must be one pose that explains them all.
Edges of depth must lie on edges of the image, surfaces be flat, and the camera look at the middle
of its images. Each of these gives an error, and the reading of the files under which the errors
fall clearly names what is wrong.
"""

from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any, NamedTuple

import cv2
import numpy as np

from ..runtime.words import plural
from . import verdict

SIDE = 320  # pixels, the longer side of the images in which points are found
EDGES = 160  # pixels, the width at which edges and planes are looked at
POINTS = 1000  # of an image
PAIRS = 12  # of images that are compared
GAPS = (1, 2, 4, 8, 16)  # frames from one image of a pair to the other
NEAR = 0.08  # of the width: how far the points of a pair should have moved. Errors of poses grow,
FAR = 0.25  # but without poses only large moves show what is wrong with depth and camera
LEAST = 25  # points that two images must have in common
MOST = 200  # and that are used
_REACH = 0.025  # of the width: how far from a point of a lidar its depth is taken to hold
CELLS = 40  # across the width; one point of each is kept, so that things count by their area
WIDE = 0.3  # of the width: points closer together may all lie on one thing that moves
CHANCE = 0.0003  # of the width: how exact their places are at best
FLOOR = 0.4  # pixels: smaller errors are no reason for another reading
AGREES = 0.03  # of the width: so near to its place a point must be moved
ENOUGH = 100  # points with depth that it takes to name a reading
ON_EDGES = 0.62  # a mean rank up to this is chance; right depth has 0.65 to 0.85
SURE = 0.7  # the share of points that must agree for their reading to be named
CLEAR = 0.1  # by how much the logarithms of errors must fall in another reading
CLEAR_UNIT = 1.0  # and for another unit of depth, which hardly shows where a camera moves little
POSED = 0.2  # how much errors with given poses count, as these vary more
SIMPLE = 0.05  # by how much more than in a reading that stands farther up in a table
NOISE = 0.15  # the least by which falls vary
OFF = 0.1  # how much the logarithms of lengths may differ in right data
HALF = np.array([[0, 0, 0.5], [0, 0, 0.5], [0, 0, 0]])  # of a pixel
UNITS = (0.001, 0.01, 0.1, 1, 10, 100, 256, 1000, 4000, 5000, 10000)  # a metre, that people use
DISTANCES = "the maps contain distances from the camera, not depth along z"
RESIZED = "depth was resized with interpolation, which puts points between surfaces at their edges"
FADED = "depth drops near its holes, as if resized with interpolation: use nearest neighbour"
WIDEST = 170  # degrees: no pinhole camera has a larger field of view


class View(NamedTuple):
    """A frame, at most SIDE pixels large."""

    image: np.ndarray  # (H, W, 3) uint8 RGB
    depth: np.ndarray  # (H, W) metres, 0: unknown
    intrinsics: np.ndarray  # (3, 3) pixels, whose centres are at whole numbers
    pose: np.ndarray  # (4, 4) camera to world, OpenCV's axes
    ranks: np.ndarray  # (h, EDGES) how strongly the image changes there, from 0 to 1
    bend: float = 0.0  # see `lens`
    is_scattered: bool = False  # depth was measured at single points, as by a lidar


Frames = Callable[[int], View]  # the frame of a number


class Match(NamedTuple):
    """Points that two images have in common."""

    a: int
    b: int
    p: np.ndarray  # (n, 2) pixels in frame a
    q: np.ndarray  # (n, 2) pixels in frame b


class Reading(NamedTuple):
    """Another way to understand files, and what is wrong with them if it is the right one."""

    fault: str  # {size}: how many times as large as these the camera's images are
    frames: Callable = lambda frames, count: frames  # makes Frames of these and their number
    options: dict = {}
    errors: tuple[str, ...] = ()  # which of ERRORS it changes


def small(
    image: np.ndarray, depth: np.ndarray, K: np.ndarray, pose: np.ndarray, side: int = SIDE
) -> View:
    """A view of a frame of any size, at most `side` pixels large."""
    height, width = depth.shape
    scale = min(1, side / max(height, width))
    size = round(scale * width), round(scale * height)
    K = np.diag([size[0] / width, size[1] / height, 1]) @ (K + HALF) - HALF
    image = cv2.resize(image, size, interpolation=cv2.INTER_AREA)
    in_patches = _is_in_patches(depth)
    depth = cv2.resize(depth.astype(np.float32), size, interpolation=cv2.INTER_NEAREST)
    depth = np.where(np.isfinite(depth), depth, np.float32(0))
    measured = np.count_nonzero(depth)
    depth = np.where(depth > 0, depth, cv2.dilate(depth, np.ones((5, 5))))  # scattered depth
    is_scattered = measured < 0.5 * np.count_nonzero(depth) and not in_patches
    tiny = cv2.resize(image, (EDGES, round(EDGES * height / width)), interpolation=cv2.INTER_AREA)
    tiny = cv2.GaussianBlur(tiny.astype(np.float32), (0, 0), 0.8)
    change = np.hypot(cv2.Sobel(tiny, cv2.CV_32F, 1, 0), cv2.Sobel(tiny, cv2.CV_32F, 0, 1))
    ranks = cv2.equalizeHist(cv2.convertScaleAbs(change.max(2))) / np.float32(255)
    return View(image, depth, K, pose, ranks, is_scattered=bool(is_scattered))


def filled(view: View, depth: np.ndarray) -> View:
    """A view of `small` in which pixels without depth take that of a point nearby, if `depth`
    (H, W), in its full size, has single points: few of those survive, and hardly any is matched.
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
    # In patches of 2 x 2 pixels: 18 % of KITTI's depth; 41 % of a camera's with a grid of holes
    return bool(cv2.erode(known, np.ones((2, 2))).sum() > 0.3 * known.sum())


# ------------------------------------------------------------------------------ points in common


def find_matches(
    frames: Frames, count: int, far: float = NEAR, pairs: int = PAIRS, gaps: Sequence[int] = GAPS
) -> list[Match]:
    """Pairs of frames, spread over all, that show enough of the same things, and in which these
    have moved by the part `far` of the width if they can.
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
        least = abs(best.b - start) // 2 if best else 1  # the next pair will be much like it
    return matches


def common_points(
    p: np.ndarray, p_features: np.ndarray, q: np.ndarray, q_features: np.ndarray, width: int
) -> tuple[np.ndarray, np.ndarray] | None:
    """Places (n, 2) in two images of what both show, moving things included. None where that is
    no evidence of how the camera moved.
    """
    if min(len(p), len(q)) < LEAST:
        return None
    likeness = p_features @ q_features.T / 512**2  # the square of their lengths
    second, first = np.partition(likeness, -2, 1)[:, -2:].T
    best = likeness.argmax(1)
    is_mutual = likeness.argmax(0)[best] == np.arange(len(best))
    sure = is_mutual & (1 - first < 0.8**2 * (1 - second))
    p, q = p[sure], q[best[sure]]
    _, first_in_cell = np.unique(p // (width / CELLS), axis=0, return_index=True)
    p, q = p[first_in_cell], q[first_in_cell]
    if len(p) < LEAST:
        return None
    is_right = (neighbours(p) & neighbours(q)).sum(1) >= 5  # wrong matches land among strangers
    p, q = p[is_right], q[is_right]
    is_still = np.linalg.norm(p - q, axis=1) < 0.005 * width  # or the camera carries it along
    still = p[is_still]
    p, q = p[~is_still], q[~is_still]
    if len(p) < LEAST or extent(p)[0] < WIDE * width:
        return None
    if len(still) > len(p) / 4 and extent(still).prod() > extent(p).prod():  # a fixed camera
        return None
    step = len(p) // MOST + 1
    return p[::step], q[::step]


def neighbours(places: np.ndarray) -> np.ndarray:
    """(n, n) bool: the nine of places (n, 2) that are nearest to each, itself included."""
    distances = np.linalg.norm(places[:, None] - places, axis=-1)
    return distances <= np.partition(distances, 8, 1)[:, 8:9]


def extent(places: np.ndarray) -> np.ndarray:
    """The width and height over which most of places (n, 2) lie."""
    low, high = np.quantile(places, (0.1, 0.9), axis=0)
    return high - low


def lens(view: View) -> np.ndarray | None:
    """OpenCV's coefficients of a lens that moves an image's corners outwards by the part `bend`."""
    if not view.bend:
        return None
    corner = np.linalg.norm(np.divide(view.depth.shape[::-1], 2 * view.intrinsics.diagonal()[:2]))
    return np.array([view.bend / corner**2, 0, 0, 0])


def rays(view: View, places: np.ndarray) -> np.ndarray:
    """Points (n, 3) at depth 1 that a view shows at places (n, 2)."""
    xy = cv2.undistortPoints(places[:, None].astype(float), view.intrinsics, lens(view))[:, 0]
    return np.column_stack([xy, np.ones(len(xy))])


def project(view: View, points: np.ndarray) -> np.ndarray:
    """Where a view shows points (n, 3) of its camera: (n, 2), NaN behind it."""
    still = np.zeros(3)
    xy = cv2.projectPoints(points, still, still, view.intrinsics, lens(view))[0][:, 0]
    return np.where(points[:, 2:] > 0, xy, np.nan)


def points_of(view: View, match: Match) -> tuple[np.ndarray, np.ndarray]:
    """Points (n, 3) in the first camera, and where the second image shows them."""
    u, v = np.rint(match.p).astype(int).T
    depth = view.depth[v, u]
    known = depth > 0
    return rays(view, match.p[known]) * depth[known, None], match.q[known].astype(float)


class Seen(NamedTuple):
    """Points that the pairs of some matches have in common, all in one row."""

    points: np.ndarray  # (n, 3) of the first camera
    rays: np.ndarray  # (n, 3) on which the second one sees them, at depth 1
    focal: np.ndarray  # (n, 2) its focal lengths, in widths
    pair: np.ndarray  # (n,) the number of the match
    pixel: np.ndarray  # (n,) the size of a pixel, in widths


def see(frames: Frames, matches: Sequence[Match]) -> Seen:
    """The points of pairs that have enough."""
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
    """(N, 4, 4): from the axes of each pair's first camera to the second one's, by their poses."""
    poses = [(frames(match.a).pose, frames(match.b).pose) for match in matches]
    a, b = np.array(poses).reshape(-1, 2, 4, 4).swapaxes(0, 1)
    return np.linalg.inv(b) @ a


def misses(seen: Seen, way: np.ndarray, floor: float = FLOOR) -> np.ndarray:
    """How far from their places depth and `moves` bring points, (n,) logarithms of parts of the
    width; at least `floor` pixels.
    """
    there = np.einsum("nij,nj->ni", way[seen.pair, :3, :3], seen.points)
    there += way[seen.pair, :3, 3]
    depth = np.where(there[:, 2:] > 0, there[:, 2:], np.nan)
    error = np.linalg.norm((there / depth - seen.rays)[:, :2] * seen.focal, axis=1)
    return np.log(np.nan_to_num(error, nan=1).clip(np.maximum(CHANCE, floor * seen.pixel), 1))


def misses_at_best(frames: Frames, match: Match) -> np.ndarray:
    """The same for the points of a pair, by the one pose that explains them best."""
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
    except cv2.error:  # no pose explains them
        return np.zeros(len(q))
    return error.clip(min=np.log(FLOOR / b.depth.shape[1]))


def agreeing(frames: Frames, matches: Sequence[Match], posed: bool) -> tuple[float, int]:
    """The share of points that are moved to their places, NaN if too few have depth, and their
    number. posed: by the given poses; else by the best ones, within a third of the tolerance.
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
                agrees[:] = False  # the pose may be that of a thing that moves
        agreed += int(agrees.sum())
        points += len(places)
    return agreed / points if points >= verdict.POINTS else np.nan, points


def seen_from(a: View, b: View) -> np.ndarray:
    """(H, W, 3): what `b` shows where the points of `a` lie in it; black where nothing is known."""
    v, u = np.nonzero(a.depth)
    points = rays(a, np.column_stack([u, v])) * a.depth[v, u, None]
    move = np.linalg.inv(b.pose) @ a.pose
    there = project(b, points @ move[:3, :3].T + move[:3, 3])
    places = np.full((*a.depth.shape, 2), -1, np.float32)
    places[v, u] = np.nan_to_num(there, nan=-1)
    return cv2.remap(b.image, places, None, cv2.INTER_NEAREST)


# ------------------------------------------------------------------------------ edges and planes


def depth_edges(view: View) -> np.ndarray:
    """(h, EDGES) float32: 1 where depth jumps. On a slope, however steep, 1 / depth is linear."""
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
    """(41, 41): the mean rank at edges of depth, if depth is moved by -20 to 20 pixels down and
    right. NaN where depth is scattered or has no more than `least` pixels of edges.
    """
    edges = depth_edges(view)[2:-2, 2:-2]  # many images have a frame
    is_dense = not view.is_scattered and (view.depth > 0).mean() >= 0.3
    if not is_dense or not least < edges.sum() < 0.2 * edges.size:
        return np.full((41, 41), np.nan)
    around = np.pad(view.ranks[2:-2, 2:-2], 20, constant_values=0.5)
    return cv2.matchTemplate(around, edges, cv2.TM_CCORR) / edges.sum()


def edge_errors(views: Sequence[View]) -> np.ndarray:
    """How little each image changes at the edges of its depth. One or two images count for less:
    at the full weight, 9 of 91 correct photographs were refused when checked alone.
    """
    weight = 6 if len(views) > 2 else 2.5
    ranks = np.array([edge_ranks(view)[19:22, 19:22].max() for view in views])
    return -weight * ranks.clip(min=ON_EDGES)


def in_rows(depth: np.ndarray, *steps: int) -> np.ndarray:
    """(1 + len(steps), n): the depths of all places that are in a row, so many pixels apart."""
    offsets = np.cumsum([0, *steps])
    found = []
    for rows in (depth, depth.T):
        length = max(0, rows.shape[1] - offsets[-1])
        some = np.stack([rows[:, offset : offset + length] for offset in offsets])
        found.append(some[:, (some > 0).all(0)])
    return np.concatenate(found, 1)


def bumps(views: Sequence[View]) -> np.ndarray:
    """How far the flattest surfaces, and the flattest that slope, are from planes, on which
    1 / depth is linear in the place; as logarithms, NaN where there are none.
    """
    step = max(1, round(views[0].depth.shape[1] / EDGES))
    found = [in_rows(view.depth[::step, ::step], EDGES // 8, EDGES // 8) for view in views]
    one, middle, other = np.concatenate(found, 1)
    bump = np.abs(middle / one + middle / other - 2)
    parts = bump, bump[np.abs(np.log(one / other)) > 0.1]
    flattest = np.array([np.quantile(it, 0.1) if len(it) > 1000 else np.nan for it in parts])
    return np.log(np.where(flattest < 0.15, flattest.clip(max=0.05) + 0.001, np.nan))  # else edges


def is_resized(depths: Sequence[np.ndarray]) -> bool:
    """Whether maps (H, W) were made larger with interpolation: the middle of most edges has a depth
    between those of both sides. Not of laser scans, which look like it.
    """
    shares = []
    for depth in depths:
        before, one, middle, other, after = 1 / in_rows(depth, 8, 4, 4, 8)
        # On a plane, such as the ground near the horizon, 1 / depth goes on with the same slope
        levels_off = np.maximum(abs(one - before), abs(after - other)) < 0.7 * abs(other - one)
        edge = levels_off & (np.abs(np.log(other / one)) > 0.3)
        between = np.abs(np.log(middle / one)[edge] / np.log(other / one)[edge] - 0.5)
        if len(between) > 200 and (depth > 0).mean() > 0.5:
            shares.append((between < 0.3).mean())
    return bool(shares) and float(np.median(shares)) > 0.66


def fades_into_holes(depths: Sequence[np.ndarray]) -> bool:
    """Whether maps (H, W) were interpolated together with the zeros of their holes: the pixel
    beside a hole is then often much nearer than the next one. Shrinking by an even factor averages
    four pixels, of which sparse depth has one or two: so some are exactly half as far.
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
    """In degrees, across an image side of this length."""
    return float(np.degrees(2 * np.arctan2(length / 2, abs(focal))))


# ------------------------------------------------------------------------------ other readings


def each(change: Callable[[View], dict]) -> Callable[[Frames, int], Frames]:
    """A reading that changes parts of every frame by itself."""
    return lambda frames, count: cache(lambda n: frames(n)._replace(**change(frames(n))))


def others(part: str, what: str, errors: tuple[str, ...] = ()) -> list[Reading]:
    """Readings that take a part of each frame from another one."""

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
    """Depth of distances from the camera."""
    places = np.indices(view.depth.shape)[::-1].reshape(2, -1).T
    lengths = np.linalg.norm(rays(view, places), axis=1)
    return {"depth": view.depth / lengths.reshape(view.depth.shape)}


def inverse(depth: np.ndarray) -> np.ndarray:
    known = depth > 0
    middle = np.median(depth[known]) if known.any() else 0
    return np.divide(middle**2, depth, where=known, out=np.zeros_like(depth))


def warped(x: float = 1, y: float = 1, right: float = 0, down: float = 0) -> Callable:
    """A reading with depth that is larger by factors, its middle moved by parts of the width."""

    def change(view: View) -> dict:
        height, width = view.depth.shape
        move = np.array([[x, 0, (1 - x) * (width - 1) / 2], [0, y, (1 - y) * (height - 1) / 2]])
        move[:, 2] += right * width, down * width
        return {"depth": cv2.warpAffine(view.depth, move, (width, height), flags=cv2.INTER_NEAREST)}

    return each(change)


def beside(frames: Frames, count: int) -> Frames:
    """Depth moved to where its edges lie on those of the images."""
    some = np.linspace(0, count - 1, min(count, 8)).astype(int).tolist()
    ranks = np.ma.masked_invalid([edge_ranks(frames(n)) for n in some]).mean(0).filled(0)
    if not ranks.max() > ranks[20, 20] + 0.05:
        return frames
    y, x = np.subtract(np.unravel_index(ranks.argmax(), ranks.shape), 20) / EDGES
    return warped(right=x, down=y)(frames, count)


def camera(*order: int) -> Callable:
    """A reading that takes fx, fy, cx, cy from these places among them."""

    def change(view: View) -> dict:
        fx, fy, cx, cy = view.intrinsics[[0, 1, 0, 1], [0, 1, 2, 2]][list(order)]
        return {"intrinsics": np.array([[fx, 0, cx], [0, fy, cy], [0, 0, 1]])}

    return each(change)


def zoomed(by: float) -> Callable:
    """A reading with a focal length that is so many times shorter."""
    return each(lambda view: {"intrinsics": view.intrinsics / [[by, 1, 1], [1, by, 1], [1, 1, 1]]})


def normalised(view: View) -> np.ndarray:
    """A view's intrinsics in units of its width and height."""
    height, width = view.depth.shape
    return (view.intrinsics + HALF) / [[width], [height], [1]]


def other_size(K: np.ndarray) -> float | None:
    """How many times as large as these the images are that a camera is for, by its middle: that of
    K (3, 3), normalised, is off by one factor in both directions. None where it is not.
    """
    x, y = 2 * K[0, 2], 2 * K[1, 2]
    if min(x, y) <= 0 or abs(np.log(x / y)) > 0.1 or abs(np.log(x * y) / 2) < 0.1:
        return None
    return float(np.sqrt(x * y))


def resized(view: View) -> dict:
    size = other_size(normalised(view)) or 1
    return {"intrinsics": view.intrinsics / [[size], [size], [1]]}


def centred(view: View) -> dict:
    if np.abs(normalised(view)[:2, 2] - 0.5).max() < 0.05:  # as many cameras have it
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
READINGS = [  # of depth and camera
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
    """The mean of `misses` in each pair, (N,); NaN where it has no points."""
    return in_pairs(see(frames, matches), moves(frames, matches), floor)


def in_pairs(seen: Seen, way: np.ndarray, floor: float = FLOOR) -> np.ndarray:
    """The same by other `moves`."""
    counts = np.bincount(seen.pair, minlength=len(way))
    sums = np.bincount(seen.pair, misses(seen, way, floor), len(way))
    return sums / np.where(counts, counts, np.nan)


# Logarithms of errors, each a function of frames, their matches, and the numbers of some frames
ERRORS: dict[str, Callable] = {
    # How far depth moves the points of each pair, by the pose that explains them best
    "pairs": lambda frames, matches, _: np.array(
        [misses_at_best(frames, match).mean() for match in matches]
    ),
    "edges": lambda frames, _, numbers: edge_errors([frames(n) for n in numbers]),
    "planes": lambda frames, _, numbers: bumps([frames(n) for n in numbers]),
    # How far the camera looks beside the middle of its images
    "middle": lambda frames, *_: np.log(
        np.abs(normalised(frames(0))[:2, 2] - 0.5).max(keepdims=True) + 0.02
    ),
}


def gain(now: np.ndarray, then: np.ndarray) -> float:
    """By how much errors fall on average, beyond what may be chance."""
    falls = now - then
    falls = falls[np.isfinite(falls)]
    if not falls.size:
        return 0.0
    chance = np.hypot(falls.std(), NOISE) / np.sqrt(falls.size)
    return float(falls.mean() - falls.mean().clip(-chance, chance))


def nearer(frames: Frames, factor: float) -> Frames:
    """Frames whose places are divided by a factor."""
    scale = np.array([[1, 1, 1, 1 / factor]] * 3 + [[1, 1, 1, 1]])
    return each(lambda view: {"pose": view.pose * scale})(frames, 0)


def fit_unit(
    frames: Frames, matches: Sequence[Match], seen: Seen
) -> tuple[Frames, np.ndarray, float]:
    """Frames whose places are divided by the factor that depth needs beside them, their
    `pose_errors`, and this factor, which is 1 unless another fits clearly better.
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
    if abs(np.log(factor)) < OFF:  # a calibration that is a little off
        return nearer(frames, factor), then, 1.0
    if gain(now, then) > CLEAR_UNIT:
        return nearer(frames, factor), then, factor
    return frames, now, 1.0


def gives_up(seen: Seen, way: np.ndarray, other: np.ndarray) -> bool:
    """Whether `other` moves lose the points that agree with `way`. Then these are the background,
    and what `other` explains is a thing that moves.
    """
    agreed = misses(seen, way) < np.log(AGREES)
    kept = agreed & (misses(seen, other) < np.log(AGREES))
    return bool(agreed.sum() > 0.1 * len(agreed) and kept.sum() < 0.5 * agreed.sum())


def find_faults(
    frames: Frames, count: int, matches: Sequence[Match], poses: Sequence[Reading] = ()
) -> tuple[list[Reading], Frames, float]:
    """The readings that fit clearly better, one on top of the other; the frames so read; and the
    factor by which their depth was too small for the poses. poses: readings of these, the first of
    them as they are.
    """
    if len(matches) > (0 if poses else 2):  # the best poses of one or two pairs suit many readings
        found, better, factor = search(frames, count, matches, poses)
        share, points = agreeing(better, matches, bool(poses))
        is_sure = share >= SURE
        if found and not poses:  # the tolerance is narrower: 62 % of a right real sequence agree
            before, _ = agreeing(frames, matches, posed=False)
            is_sure |= share >= max(verdict.BAD, before + CLEAR)
        if not found or (is_sure and points >= ENOUGH):
            return found, better, factor
    # The points are too few, or some belong to things that move: only the maps are evidence
    return search(frames, count, [], ())


def search(
    frames: Frames, count: int, matches: Sequence[Match], poses: Sequence[Reading]
) -> tuple[list[Reading], Frames, float]:
    """`find_faults`, however few points agree in the end."""
    numbers = [match.a for match in matches]
    numbers = numbers or np.linspace(0, count - 1, min(count, 8)).astype(int).tolist()
    fits = lambda errors: (errors > np.log(0.01)).sum() <= len(errors) / 2
    is_unit = lambda by: not 0 < abs(np.log(by)) < 1  # else the focal length may be wrong
    found, factor = [], 1.0
    seen = see(frames, matches)
    posed = in_pairs(seen, moves(frames, matches))
    for _ in range(3 if poses else 1):
        if found and fits(posed):
            break  # what is left is small beside it
        now = {name: errors(frames, matches, numbers) for name, errors in ERRORS.items()}
        best, most, settled = None, CLEAR, False
        for reading in [*poses, *READINGS]:
            if reading is READINGS[0] and settled:
                break
            total, new, errors, by = 0.0, seen, posed, 1.0
            try:
                other = reading.frames(frames, count)
                if poses:
                    if reading.errors:  # else it changes the poses alone
                        new = see(other, matches)
                    other, errors, by = fit_unit(other, matches, new)
                    total = POSED * gain(posed, errors)
                    if total > 0 and gives_up(seen, moves(frames, matches), moves(other, matches)):
                        continue
                for name in reading.errors:
                    if name == "middle" and matches and total <= 0:
                        break  # the points do not confirm it: images may be cropped
                    if total > -CLEAR / 4:  # the right reading makes no error clearly worse
                        total += gain(now[name], ERRORS[name](other, matches, numbers))
            except ValueError:
                continue  # numbers that mean nothing in this reading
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
    """The number of units a metre that people use, if it is nearly this one; else this, rounded."""
    usual = min(UNITS, key=lambda usual: abs(np.log(usual / units)))
    return usual if abs(np.log(usual / units)) < off else float(f"{units:.3g}")
