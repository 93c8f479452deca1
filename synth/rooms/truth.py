"""Exact ground truth, by casting rays through arbitrary image positions against all triangles.

Colours come from Blender. Depth, normals, object ids, tracks and visibility are computed here, in
float64, from the same meshes. Nothing here needs Blender.
"""

from dataclasses import dataclass

import numpy as np

from synth.polygons import face_normals, unit
from synth.raster import first_hits
from synth.scene import Body, Camera, pixel_centres, truth_of


@dataclass
class Triangles:
    """All triangles of a scene at one moment."""

    corners: np.ndarray  # (F, 3, 3) world
    body: np.ndarray  # (F,) index of its body


def triangles_at(bodies: list[Body], time: float, leaves: int = 1) -> Triangles:
    """Returns the triangles of all objects at `time`, in world coordinates.

    leaves: keep only every n-th triangle of the foliage, for speed.
    """
    corners, numbers = [], []
    for number, body in enumerate(bodies):
        rotation, position = body.pose(time)
        for p in body.parts:
            triangles = p.triangles[::leaves] if p.finish == "leaf" else p.triangles
            corners.append((p.points @ rotation.T + position)[triangles])
            numbers.append(np.full(len(triangles), number))
    return Triangles(np.concatenate(corners), np.concatenate(numbers))


def frame(scene: Triangles, camera: Camera) -> dict:
    """Returns the ground truth at pixel centres, in the format of scene.render without colours."""
    return truth_of(camera, *look(scene, camera, pixel_centres(camera)))


def look(scene: Triangles, camera: Camera, uv: np.ndarray) -> tuple[np.ndarray, ...]:
    """Casts rays through the image positions `uv` (N, 2).

    Returns z-depth (N,), world points (N, 3), normals (N, 3) and 1-based object ids (N,). For the
    sky these are inf, nan, 0 and 0.
    """
    which, depth, _ = first_hits(scene.corners, camera, uv)
    hit = which >= 0
    origin, direction = camera.rays(uv)
    points = np.where(hit[:, None], origin + direction * np.where(hit, depth, 0)[:, None], np.nan)
    normal = np.zeros_like(points)
    normal[hit] = unit(face_normals(scene.corners[which[hit]]))
    normal *= -np.sign((normal * direction).sum(1, keepdims=True))
    return depth, points, normal, np.where(hit, 1 + scene.body[which], 0)
