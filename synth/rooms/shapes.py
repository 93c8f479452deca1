"""Meshes as plain arrays: boxes, revolved and extruded profiles, rounded lumps, loose leaves.

An object is a list of parts. In its local coordinates (metres, z up) it stands on z = 0.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import product

import numpy as np

from synth.polygons import face_normals
from synth.scene import turn as rotated

Rng = np.random.Generator
Vector = Sequence[float] | np.ndarray  # three numbers: x, y, z or linear red, green, blue
Skin = tuple[str, Vector]  # a finish (surfaces.py) and its colour
PRINTS = ("pack", "print", "page", "screen", "dial")  # finishes stretched over each face, not tiled
Profile = Sequence[tuple[float, float]]  # corners of an outline


@dataclass
class Part:
    """A triangle mesh with one material, named by `finish`.

    `uv` is in metres for tiled textures, and in 0..1 for an image stretched over a face.
    """

    points: np.ndarray  # (V, 3)
    triangles: np.ndarray  # (F, 3) int
    uv: np.ndarray  # (F, 3, 2)
    finish: str
    colour: Vector  # (F, 3), or one for all
    smooth: np.ndarray | bool  # (F,), or one for all

    def __post_init__(self) -> None:
        count = len(self.triangles)
        self.colour = np.broadcast_to(np.asarray(self.colour, float), (count, 3))
        self.smooth = np.broadcast_to(self.smooth, count)


def upright(turn: float) -> np.ndarray:
    """Rotation (3, 3) about z."""
    return rotated([0, 0, turn])


def moved(
    parts: list[Part], at: Vector = (0, 0, 0), turn: float = 0.0, tilt: float = 0.0
) -> list[Part]:
    """Rotates `parts` by `tilt` about x, then by `turn` about z (radians), then shifts by `at`."""
    rotation = upright(turn) @ rotated([tilt, 0, 0])
    return [replace(part, points=part.points @ rotation.T + at) for part in parts]


@cache
def _lattice(n: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """The surface of a cube of n x n x n cells: lattice points (V, 3) int, triangles (F, 3) that
    face outwards, and the side (F,) each lies on: 0..5 for -x, +x, -y, +y, -z, +z.
    """
    numbers: dict[tuple[int, ...], int] = {}
    triangles, sides = [], []
    for axis, end, i, j in product(range(3), (0, n), range(n), range(n)):
        corners = []
        for point in ([i, j], [i + 1, j], [i + 1, j + 1], [i, j + 1]):
            point.insert(axis, end)
            corners.append(numbers.setdefault(tuple(point), len(numbers)))
        # (i, j) run along (y, z), (x, z) or (x, y). The (x, z) case is left-handed
        if (end == 0) != (axis == 1):
            corners.reverse()
        triangles += [corners[:3], [corners[0], corners[2], corners[3]]]
        sides += [2 * axis + (end > 0)] * 2
    return np.array(list(numbers)), np.array(triangles), np.array(sides)


# For each of a box's six sides: the axis and sign of u, and the axis of v
U_AXIS, U_SIGN = np.array([1, 1, 0, 0, 0, 0]), np.array([-1, 1, 1, -1, 1, 1])
V_AXIS = np.array([2, 2, 2, 2, 1, 1])


def _box_uv(corners: np.ndarray, sides: np.ndarray) -> np.ndarray:
    """Returns UV coordinates (F, 3, 2) for the triangles `corners` (F, 3, 3) on a box's `sides`.

    Each side is oriented so that text on it is not mirrored.
    """
    row, corner = np.arange(len(sides))[:, None], np.arange(3)
    u = corners[row, corner, U_AXIS[sides][:, None]] * U_SIGN[sides][:, None]
    return np.stack([u, corners[row, corner, V_AXIS[sides][:, None]]], -1)


def box(
    size: Vector,
    skin: Skin,
    at: Vector = (0, 0, 0),
    turn: float = 0.0,
    edge: float = 0.0,
) -> list[Part]:
    """A box with the centre of its base at `at`. `edge` is the radius of its rounded edges."""
    half = np.asarray(size, float) / 2
    radius = min(edge, 0.45 * min(size))
    lattice, triangles, sides = _lattice(3 if radius else 1)
    if radius:
        ticks = np.stack([-half, radius - half, half - radius, half])  # (4, 3)
        points = np.take_along_axis(ticks, lattice, 0)
        inner = points.clip(radius - half, half - radius)
        outward = points - inner
        points = inner + radius * outward / np.linalg.norm(outward, axis=1, keepdims=True)
    else:
        points = (2 * lattice - 1) * half
    corners = points[triangles]
    uv = _box_uv(corners, sides)
    if skin[0].startswith(PRINTS):
        span = np.stack([2 * half[U_AXIS[sides]], 2 * half[V_AXIS[sides]]], -1)
        uv = uv / span[:, None] + 0.5
    elif skin[0] == "wood" and half[0] > half[2]:
        uv = uv[..., ::-1]  # the grain runs along the longer side
    # Flat shading for the large faces, smooth shading for the rounded edges
    normal = face_normals(corners)
    flat = np.abs(normal).max(1) > 0.999 * np.linalg.norm(normal, axis=1)
    part = Part(points + [0, 0, half[2]], triangles, uv, *skin, ~flat)
    return moved([part], at, turn)


def lump(
    size: Vector,
    skin: Skin,
    at: Vector = (0, 0, 0),
    turn: float = 0.0,
    power: float = 2.0,
    rough: float = 0.0,
    cells: int = 6,
) -> list[Part]:
    """A superellipsoid with its base at `at`: an ellipsoid at `power` 2, a pillow or box at 8.

    rough: relative amplitude of the bumps on the surface, as on a stone.
    """
    lattice, triangles, sides = _lattice(cells)
    points = np.tan((2 * lattice / cells - 1) * np.pi / 4)  # evenly sized cells on a sphere
    length = (np.abs(points) ** power).sum(1, keepdims=True) ** (1 / power)
    points = points / length
    if rough:
        ways = np.array([[2.1, 4.7, 1.3], [3.9, 1.1, 5.3], [1.7, 3.1, 4.1]])
        waves = np.sin(points @ ways + size)
        points = points * (1 + rough * waves.sum(1, keepdims=True) / 2)
    half = np.asarray(size, float) / 2
    points = points * half
    uv = _box_uv(points[triangles], sides)
    part = Part(points - [0, 0, points[:, 2].min()], triangles, uv, *skin, True)
    return moved([part], at, turn)


@cache
def _net(rows: int, columns: int, closed: bool) -> tuple[np.ndarray, np.ndarray]:
    """Triangulates a grid of points. If `closed`, the last column connects to the first.

    Returns the triangles (F, 3) and the (row, column) of each of their corners (F, 3, 2).
    """
    i, j = np.mgrid[: rows - 1, : columns - (not closed)].reshape(2, -1)
    places = np.stack([i, j], -1)
    a, b, c, d = places, places + [0, 1], places + [1, 1], places + [1, 0]
    places = np.concatenate([np.stack([a, b, c], 1), np.stack([a, c, d], 1)])
    return places[..., 0] * columns + places[..., 1] % columns, places


def sheet(points: np.ndarray, skin: Skin, closed: bool = False) -> list[Part]:
    """A smooth surface through a grid of `points` (rows, columns, 3).

    If `closed`, the last column connects to the first. Seen from the front, the column index
    increases to the right and the row index upwards.
    """
    triangles, places = _net(*points.shape[:2], closed)
    ring = np.concatenate([points, points[:, :1]], 1) if closed else points
    along = np.sqrt((np.diff(ring, axis=1) ** 2).sum(-1)).mean(0)
    up = np.sqrt((np.diff(points, axis=0) ** 2).sum(-1)).mean(1)
    u, v = (np.concatenate([[0], np.cumsum(steps)]) for steps in (along, up))
    uv = np.stack([u[places[..., 1]], v[places[..., 0]]], -1)
    return [Part(points.reshape(-1, 3).astype(float), triangles, uv, *skin, True)]


def hanging(x: np.ndarray, y: np.ndarray, heights: Sequence[float], skin: Skin) -> list[Part]:
    """A curtain that follows the horizontal curve `x`, `y` (N,) and spans the two `heights`."""
    return sheet(np.stack([np.stack([x, y, np.full(len(x), z)], -1) for z in heights]), skin)


def turned(profile: Profile, skin: Skin, at: Vector = (0, 0, 0), steps: int = 20) -> list[Part]:
    """A surface of revolution about z. `profile` is [(radius, z), ...] from the bottom up."""
    angle = np.linspace(0, 2 * np.pi, steps, endpoint=False)
    radius, height = np.array(profile, float).T[:, :, None]
    height = np.repeat(height, steps, 1)
    ring = np.stack([radius * np.cos(angle), radius * np.sin(angle), height], -1)
    return moved(sheet(ring, skin, closed=True), at)


def drawn(
    profile: Profile, width: float, skin: Skin, at: Vector = (0, 0, 0), turn: float = 0.0
) -> list[Part]:
    """Extrudes a closed `profile` [(x, z), ...] by `width` along y, with flat end caps.

    The profile must run clockwise seen from the front (-y), and be star-shaped about its centre.
    """
    x, z = np.array(profile, float).T
    count = len(x)
    ends = [np.stack([x, np.full(count, y), z], -1) for y in (-width / 2, width / 2)]
    middles = [end.mean(0) for end in ends]
    points = np.concatenate([*ends, middles])
    i = np.arange(count)
    j = np.roll(i, -1)
    front = np.stack([j, i, np.full(count, 2 * count)], -1)
    back = np.stack([i + count, j + count, np.full(count, 2 * count + 1)], -1)
    lower, upper = np.stack([i, j, j + count], -1), np.stack([i, j + count, i + count], -1)
    along = np.concatenate([[0], np.cumsum(np.hypot(np.roll(x, -1) - x, np.roll(z, -1) - z))])
    start, stop = np.stack([along[:-1], 0 * x], -1), np.stack([along[1:], 0 * x], -1)
    far_start, far_stop = start + [0, width], stop + [0, width]
    caps = np.concatenate([front, back])
    lower_uv, upper_uv = [start, stop, far_stop], [start, far_stop, far_start]
    uv = [points[caps][..., [0, 2]], np.stack(lower_uv, 1), np.stack(upper_uv, 1)]
    triangles = np.concatenate([caps, lower, upper])
    part = Part(points, triangles, np.concatenate(uv), *skin, False)
    return moved([part], at, turn)


def flakes(
    rng: Rng, centres: np.ndarray, size: float, skin: Skin, upright: float = 0.0
) -> list[Part]:
    """Loose leaves at `centres` (N, 3), about `size` metres long, in slightly varying colours.

    With `upright` = 1 they are blades of grass rooted at `centres`.
    """
    count = len(centres)
    along = rng.normal(size=(count, 3))
    across = rng.normal(size=(count, 3))
    along += upright * np.array([0, 0, 8.0])
    along *= size * rng.uniform(0.6, 1.3, (count, 1)) / np.linalg.norm(along, axis=1, keepdims=True)
    across -= along * (across * along).sum(1, keepdims=True) / (along**2).sum(1, keepdims=True)
    wide = (0.25 - 0.19 * upright) * size
    across *= wide / np.linalg.norm(across, axis=1, keepdims=True)
    foot = centres - along * 0.5 * (1 - upright)
    middle = foot + 0.5 * along
    corners = np.stack([foot, middle + across, foot + along, middle - across], 1)
    first = 4 * np.arange(count)[:, None]
    triangles = np.concatenate([first + [0, 1, 2], first + [0, 2, 3]])
    uv = np.zeros((2 * count, 3, 2))
    tint = rng.uniform(0.6, 1.4, (count, 1)) * rng.uniform(0.85, 1.15, (count, 3))
    colour = np.tile(np.asarray(skin[1]) * tint, (2, 1))
    return [Part(corners.reshape(-1, 3), triangles, uv, skin[0], colour, False)]


def rod(start: Vector, stop: Vector, radius: float, skin: Skin, steps: int = 8) -> list[Part]:
    """A cylinder from `start` to `stop`."""
    a, b = np.asarray(start, float), np.asarray(stop, float)
    along = b - a
    is_steep = abs(along[2]) >= 0.9 * np.linalg.norm(along)
    side = np.cross(along, [1.0, 0, 0] if is_steep else [0.0, 0, 1])
    side /= np.linalg.norm(side)
    other = np.cross(along, side) / np.linalg.norm(along)
    angle = np.linspace(0, 2 * np.pi, steps, endpoint=False)[:, None]
    ring = radius * (np.cos(angle) * side + np.sin(angle) * other)
    centres = (a + 0 * ring, a + ring, b + ring, b + 0 * ring)
    return sheet(np.stack(centres), skin, closed=True)
