"""Skies, suns and lamps, as plain data."""

from dataclasses import dataclass

import numpy as np

from synth.rooms.shapes import Rng, Vector, upright
from synth.rooms.truth import first_hits, look, triangles_at
from synth.scene import Body, Camera, unit_vector

ROWS, COLUMNS = 96, 192  # size of the sky's environment map
# {kind: (zenith colour, horizon colour, cloud cover)}
SKIES = {
    "clear": ((0.18, 0.36, 0.85), (0.75, 0.85, 1.0), 0.1),
    "cloudy": ((0.22, 0.4, 0.8), (0.8, 0.86, 0.95), 0.55),
    "grey": ((0.75, 0.8, 0.86), (0.6, 0.63, 0.67), 0.9),
    "dusk": ((0.1, 0.13, 0.3), (0.9, 0.45, 0.2), 0.35),
    "night": ((0.003, 0.004, 0.01), (0.03, 0.02, 0.015), 0.0),
}


@dataclass
class Lamp:
    """A light source that the camera cannot see. `power` is in watts, or W/m2 for a sun."""

    kind: str  # "SUN", "AREA", "POINT", "SPOT"
    at: Vector
    towards: Vector  # direction of its light
    power: float
    colour: Vector
    size: tuple[float, float] = (0.1, 0.1)  # metres; radians for a sun


@dataclass
class Setting:
    """A scene: its rigid objects, its lighting, and the bounds for cameras and look-at points."""

    bodies: list[Body]
    lamps: list[Lamp]
    sky: np.ndarray  # (ROWS, COLUMNS, 3) environment map, see `sky`
    eyes: tuple[Vector, Vector]  # (min, max) corners of the box of camera positions
    targets: tuple[Vector, Vector]  # (min, max) corners of the box of look-at points
    near: float = 0.5  # minimum depth in a view, in metres; close-ups and paths allow less

    def hits(self, time: float, camera: Camera, uv: np.ndarray) -> tuple[np.ndarray, ...]:
        """Casts rays through the image positions `uv` (N, 2).

        Returns the object indices (M,), world points (M, 3) and normals (M, 3) of the M rays that
        hit a surface rather than the sky.
        """
        _, points, normal, ids = look(triangles_at(self.bodies, time), camera, uv)
        hit = ids > 0
        return ids[hit] - 1, points[hit], normal[hit]

    def sees(self, time: float, camera: Camera, points: np.ndarray, _: np.ndarray) -> np.ndarray:
        """Returns a mask of the surface `points` (N, 3, world) that are in view and unoccluded."""
        uv, z = camera.project(points)
        inside = camera.shows(uv, z)
        depth = first_hits(triangles_at(self.bodies, time).corners, camera, uv[inside])[1]
        inside[inside] = depth > z[inside] * (1 - 1e-5)  # tolerance against self-occlusion
        return inside


def place(parts: list, at: Vector = (0, 0, 0), turn: float = 0.0) -> Body:
    """Returns `parts` as a static object at position `at`, rotated by `turn` radians about z."""
    return Body(parts, np.asarray(at, float), attitude=upright(turn))


def clouds(rng: Rng, way: np.ndarray, cover: float) -> np.ndarray:
    """Returns a cloud layer's opacity in 0..1 (ROWS, COLUMNS), made from a sum of sine waves."""
    flat = way[..., :2] / (np.abs(way[..., 2:]) + 0.12)
    total = np.zeros(way.shape[:2])
    for octave in range(1, 7):
        for _ in range(3):
            wave = rng.normal(size=2) * 1.7**octave
            total += np.sin(flat @ wave + rng.uniform(0, 6.3) + total) / 1.6**octave
    return ((total + 2.5 * (cover - 0.5)) * 0.9).clip(0, 1)


def sky(rng: Rng, sun: np.ndarray, kind: str) -> np.ndarray:
    """Returns the environment map for a `kind` in SKIES. A clear noon sky has radiance about 1."""
    # Equirectangular, in Blender's convention: rows go from nadir to zenith, columns span 360 deg
    height = ((np.arange(ROWS) + 0.5) / ROWS - 0.5)[:, None] * np.pi
    around = (0.5 - (np.arange(COLUMNS) + 0.5) / COLUMNS)[None] * 2 * np.pi
    way = unit_vector(around, height)
    up = way[..., 2:].clip(0, 1)
    near_sun = (way @ sun).clip(0, 1)[..., None]
    zenith, horizon, cover = SKIES[kind]
    haze = np.exp(-up * rng.uniform(2.5, 7))
    light = np.array(zenith) * (1 - haze) + np.array(horizon) * haze
    if kind in ("clear", "cloudy", "dusk"):
        glow = np.array([1.0, 0.8, 0.55]) if kind != "dusk" else np.array([1.6, 0.6, 0.15])
        light = light + glow * (0.5 * near_sun**12 + 2 * near_sun**150)
    cloud = clouds(rng, way, cover + rng.uniform(-0.1, 0.1))[..., None]
    shade = np.array(horizon) * rng.uniform(0.75, 1.2) * (0.75 + 0.5 * near_sun)
    if kind != "night":
        light = light * (1 - cloud) + cloud * shade
    ground = np.array([0.2, 0.19, 0.16]) * light[ROWS // 2 :].mean()
    return np.where(way[..., 2:] < 0, ground, light).astype(np.float32)


def daylight(rng: Rng, night: float = 0.12) -> tuple[np.ndarray, list[Lamp], str]:
    """Returns a random (environment map, lamps, kind of sky).

    The lamps are one sun, or none under a grey sky. night: the probability of a night sky.
    """
    chances = np.array([0.33, 0.27, 0.25, 0.15]) * (1 - night)
    kind = str(rng.choice(list(SKIES), p=[*chances, night]))
    around = rng.uniform(0, 2 * np.pi)
    height = rng.uniform(0.02, 0.15) if kind == "dusk" else rng.uniform(0.25, 1.25)
    sun = unit_vector(around, height)
    picture = sky(rng, sun, kind)
    if kind == "grey":
        return picture, [], kind
    power = {"clear": 4.5, "cloudy": 3.0, "dusk": 1.2, "night": 0.02}[kind]
    colour = {"dusk": (1.0, 0.5, 0.25), "night": (0.6, 0.7, 1.0)}.get(kind, (1.0, 0.92, 0.8))
    width = rng.uniform(0.005, 0.05)
    return picture, [Lamp("SUN", (0, 0, 50), -sun, power, colour, (width, width))], kind
