"""Camera placement, camera paths, and moving foreground objects."""

from collections.abc import Callable

import numpy as np

from synth.rooms import furniture, things
from synth.rooms.light import Setting
from synth.rooms.shapes import Rng
from synth.rooms.truth import Triangles, first_hits
from synth.scene import Body, Camera, look_at, pixel_centres, turn

COARSE = (16, 12)  # (width, height) of the ray grid used to score a view
Pose = Callable[[np.ndarray], Camera]  # cam_to_world -> camera


def glance(scene: Triangles, camera: Camera) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Previews the view of `camera` by casting a COARSE grid of N rays.

    Returns their depths (N,), object indices (N,) with -1 for the sky, and directions (N, 3).
    """
    x, y = COARSE[0] / camera.width, COARSE[1] / camera.height
    numbers = (camera.fx * x, camera.fy * y, camera.cx * x, camera.cy * y)
    small = Camera(*COARSE, *numbers, camera.cam_to_world)
    places = pixel_centres(small)
    which, depth, _ = first_hits(scene.corners, small, places)
    return depth, np.where(which >= 0, scene.body[which], -1), small.rays(places)[1]


def worth(depth: np.ndarray, body: np.ndarray, near: float) -> float:
    """Scores a view by its variety of objects and depths. `body` is each ray's object index.

    Returns -1 if over 65 % of the view is sky, or anything is closer than `near`.
    """
    known = np.isfinite(depth)
    if known.mean() < 0.35 or depth.min() < near:
        return -1.0
    share = np.unique(body, return_counts=True)[1] / len(body)
    variety = -(share * np.log(share)).sum()
    spread = np.log(np.percentile(depth[known], 90) / np.percentile(depth[known], 10))
    return float(variety + 0.7 * min(spread, 1.5))


def find(rng: Rng, setting: Setting, scene: Triangles, camera: Pose) -> Camera:
    """Returns the best-scoring of 6 random cameras.

    If none of them is acceptable, keeps sampling until one is, up to 60 in total.
    """
    best, chosen = -2.0, None
    small = [b for b in setting.bodies if 0.05 < np.ptp(b.parts[0].points, 0).max() < 1.2]
    for number in range(60):
        close = small and rng.random() < 0.4
        if close:  # close-up of a small object
            target = small[int(rng.integers(len(small)))].start + [0, 0, 0.08]
            way = rng.normal(size=3) * [1, 1, 0.25] + [0, 0, 0.45]
            eye = target + way / np.linalg.norm(way) * rng.uniform(0.4, 1.5)
            eye = eye.clip(*setting.eyes)
        else:
            eye, target = rng.uniform(*setting.eyes), rng.uniform(*setting.targets)
        if np.linalg.norm((target - eye)[:2]) < 0.2:
            continue
        tried = camera(look_at(eye, target, rng.normal(0, 0.03)))
        depth, body, _ = glance(scene, tried)
        value = worth(depth, body, 0.2 if close else setting.near)
        if value > best:
            best, chosen = value, tried
        if number >= 5 and best > 0:
            break
    assert chosen is not None
    return chosen


def walk(
    rng: Rng,
    setting: Setting,
    scene: Triangles,
    camera: Pose,
    times: np.ndarray,
    reach: float,
    drift: float = 0.12,
    askew: float = 0.0,
) -> list[Camera]:
    """Returns cameras on a smooth path, each seeing at least a third of what the first one sees.

    reach: maximum length of the path, as a fraction of the median depth.
    drift: how far the look-at point moves, as a fraction of the median depth.
    askew: standard deviation of the camera's roll, in radians.
    """
    first = find(rng, setting, scene, camera)
    start, forward = first.cam_to_world[:3, 3], first.cam_to_world[:3, 2]
    depth, _, direction = glance(scene, first)
    known = np.isfinite(depth)
    shown = direction[known] * depth[known, None] + start
    away = float(np.median(depth.clip(0, 20)))
    roll, wobble = rng.normal(0, max(askew, 0.02), 2), rng.normal(0, 0.012 * away, (2, 3))
    for shrink in 0.85 ** np.arange(40):
        way = rng.normal(size=3) * [1, 1, 0.3]
        end = start + way / np.linalg.norm(way) * reach * shrink * away * rng.uniform(0.5, 1)
        end = end.clip(*setting.eyes)
        aside = rng.normal(size=3) * drift * away * shrink
        path = []
        for time in times:
            sway = wobble[0] * np.sin(5 * time) + wobble[1] * np.sin(9 * time)
            eye = start + time * (end - start) + sway * shrink
            target = start + away * forward + time * aside
            path.append(camera(look_at(eye, target, roll[0] + time * roll[1])))
        if all(_goes_on(scene, view, shown, setting.near) for view in path[1:]):
            return path
    return [first] * len(times)


def _goes_on(scene: Triangles, camera: Camera, shown: np.ndarray, near: float) -> bool:
    """Whether `camera` sees over a third of the points `shown` (N, 3), with nothing too close."""
    depth = glance(scene, camera)[0]
    uv, z = camera.project(shown)
    inside = camera.shows(uv, z)
    column, row = (uv[inside] * COARSE / [camera.width, camera.height]).astype(int).T
    seen = z[inside] < 1.2 * depth[row * COARSE[0] + column]
    return bool(seen.sum() > len(shown) / 3 and depth.min() > 0.4 * near)


MOVERS = (*things.FLOOR, *things.TOYS)
MOVERS += (things.package, things.vase, things.bowl, things.mug, things.bottle)


def movers(rng: Rng, camera: Camera, scene: Triangles) -> list[Body]:
    """Returns objects that fly, tumble, slide and swing in front of `camera` during time 0..1."""
    depth, _, direction = glance(scene, camera)
    depth = depth.clip(0, 12)
    out = []
    for _ in range(int(rng.integers(4, 11))):
        parts = MOVERS[int(rng.integers(len(MOVERS)))](rng)
        if rng.random() < 0.15:
            parts = furniture.chair(rng).parts
        low, high = things.extent(parts)
        middle = (low + high) / 2
        for part in parts:
            part.points = part.points - middle
        ray = int(rng.integers(len(depth)))  # place the object on this ray, in front of the scene
        away = max(rng.uniform(0.35, 0.8) * depth[ray], 1.5 * float(np.linalg.norm(high - low)))
        body = Body(parts, camera.cam_to_world[:3, 3] + away * direction[ray])
        axis = rng.normal(size=3)
        body.spin = axis / np.linalg.norm(axis) * rng.uniform(0, 5)
        body.attitude = turn(rng.normal(size=3))
        body.velocity = rng.normal(size=3) * 0.25 * away
        body.sway = rng.normal(size=3) * 0.12 * away
        if rng.random() < 0.35:  # upright: it slides and turns
            body.spin = np.array([0, 0, rng.uniform(-4, 4)])
            body.attitude = turn([0, 0, rng.uniform(0, 6)])
            body.velocity[2] = body.sway[2] = 0
        body.rate, body.phase = rng.uniform(0.5, 1.5), rng.uniform(0, 6, 3)
        out.append(body)
    return out
