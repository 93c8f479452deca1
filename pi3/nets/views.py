"""What the views of a training sample can teach: whether they overlap, and give normals.

A view is a dict with "depth" (H, W), 0 where unknown, "intrinsics" (3, 3) in pixels, and "poses"
(4, 4), camera to world. Fine-tuning uses these rules.
"""

from collections.abc import Callable, Iterator

import numpy as np

_View = dict[str, np.ndarray]
_POINTS = 200  # of each view, to test the overlap
_SHARED = 0.05  # two views overlap if one has this share of the other's points in its image
_LINES = 32  # rows, and as many columns, that are examined for steps
_STEPS = 0.06  # share of steps: 0.04 in Middlebury's motorcycle, over 0.2 in Kinect frames


def overlapping(
    frames: list[int],
    view_of: Callable[[int], _View],
    pose_of: Callable[[int], np.ndarray | None],
) -> tuple[list[int], list[_View]]:
    """Returns frames that are connected by shared points, and their views.

    Going outwards from the first frame with depth, one that sees none of the views so far is moved
    towards them until it does. If that does not help, or there is no depth to judge by, it stays.
    Occlusion is ignored, so opposite views of one object overlap.

    frames: indices into a sequence. pose_of: returns None for a frame that cannot be used.
    """
    views: dict[int, _View] = {}  # by position in the sample
    for start, frame in enumerate(frames):
        views[start] = view_of(frame)
        if views[start]["depth"].any():
            break
    else:
        return frames, [*views.values()]
    chosen = {start: frames[start]}
    clouds = {frames[start]: _world_points(views[start])}
    others = [place for place in range(len(frames)) if place != start]
    for place in sorted(others, key=lambda place: abs(frames[place] - frames[start])):
        frame = frames[place]
        for other in _towards(frame, [*clouds]):
            pose = pose_of(other)
            if pose is not None and _sees(pose, views[start], np.stack([*clouds.values()])):
                frame = other
                break
        chosen[place] = frame
        views[place] = view_of(frame)
        if views[place]["depth"].any():
            clouds[frame] = _world_points(views[place])
    return [chosen[it] for it in sorted(chosen)], [views[it] for it in sorted(views)]


def _towards(frame: int, chosen: list[int]) -> Iterator[int]:
    """Yields `frame`, and then frames at half the remaining gap to the nearest chosen one."""
    nearest = min(chosen, key=lambda other: abs(other - frame))
    gap = frame - nearest
    while gap:
        yield nearest + gap
        gap = int(gap / 2)


def _world_points(view: _View) -> np.ndarray:
    """Returns points (_POINTS, 3) from all over a view."""
    known = np.flatnonzero(view["depth"] > 0)
    some = np.random.default_rng(0).choice(known, _POINTS)  # even steps could follow one column
    rows, columns = np.divmod(some, view["depth"].shape[1])
    pixels = np.column_stack([columns, rows, np.ones(_POINTS)])
    points = pixels @ np.linalg.inv(view["intrinsics"]).T * view["depth"][rows, columns, None]
    return points @ view["poses"][:3, :3].T + view["poses"][:3, 3]


def _sees(pose: np.ndarray, camera: _View, clouds: np.ndarray) -> bool:
    """Whether that view's camera, moved to `pose`, overlaps one of the point clouds (N, n, 3)."""
    projected = (clouds - pose[:3, 3]) @ pose[:3, :3] @ camera["intrinsics"].T
    x, y, z = np.moveaxis(projected, -1, 0)
    height, width = camera["depth"].shape
    inside = (x > 0) & (x < width * z) & (y > 0) & (y < height * z)
    return bool(inside.mean(1).max() >= _SHARED)


def is_rough(depth: np.ndarray, focal: float) -> bool:
    """Whether depth (N, H, W) is too stepped, noisy or sparse for normals. focal: in pixels.

    A step is a slope above 27 degrees between two pixels, beside one of less than a quarter of it.
    Beside a row or column that repeats its neighbour, 3 degrees are enough.
    Jumps of 5 % or more are depth edges. Steps would turn the normals towards the camera.
    """
    for lines in (depth, depth.swapaxes(1, 2)):
        lines = lines[:, :: lines.shape[1] // _LINES + 1]
        jumps = np.abs(np.diff(np.log(np.where(lines > 0, lines, np.nan))))
        jump = jumps[..., 1:-1]
        beside = np.minimum(jumps[..., :-2], jumps[..., 2:])
        known = np.isfinite(beside)
        if known.sum() <= 0.02 * known.size:
            return True
        steps = (jump * focal > 0.5) & (jump < 0.05) & (beside < jump / 4)
        is_repeated = ~(jumps[..., 2:] > 0).any(1, keepdims=True)  # a copied column: enlarged depth
        steps |= (jump * focal > 0.05) & (jump < 0.05) & known & is_repeated
        sloping = max((known & (jump > 0)).sum(), known.sum() / 5)  # so that wide steps count too
        if steps.sum() > _STEPS * sloping:
            return True
    return False
