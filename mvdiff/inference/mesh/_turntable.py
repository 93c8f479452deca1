"""An image of a mesh from all sides."""

from typing import TYPE_CHECKING

import cv2
import numpy as np
from scipy.spatial.transform import Rotation

from common.draw import sheet

from ._files import vertex_colors

if TYPE_CHECKING:
    from trimesh import Trimesh

AZIMUTHS = (0, 60, 120, 180, 240, 300)  # degrees to the right of the front view
ELEVATION = 15  # degrees; slightly from above, unlike the six input views
SIZE = 256  # pixels of each rendering
SUPERSAMPLING = 2
LIGHT = np.array([-0.36, 0.48, 0.8])  # unit vector to the light, in the camera's axes


def draw_turntable(mesh: "Trimesh") -> np.ndarray:
    """Renders the mesh from six azimuths into one image (H, W, 3) uint8.

    The first row is in colour. The second is grey, to show the shape.
    """
    centered = mesh.vertices - mesh.bounds.mean(0)
    vertices = 0.95 * centered / np.linalg.norm(centered, axis=1).max()
    colors = vertex_colors(mesh)[mesh.faces].mean(1)
    colored, grey = {}, {}
    for azimuth in AZIMUTHS:
        rotation = Rotation.from_euler("yx", (-azimuth, ELEVATION), degrees=True).as_matrix()
        triangles = (vertices @ rotation.T)[mesh.faces]
        normals = mesh.face_normals @ rotation.T
        is_front = normals[:, 2] > 0
        light = (normals @ LIGHT).clip(min=0)[:, None]
        lit = colors * (0.75 + 0.25 * light)  # weak lighting: the colours already include shading
        shaded = np.full_like(colors, 230) * (0.25 + 0.75 * light)
        colored[f"color, {azimuth} degrees"] = _paint(triangles[is_front], lit[is_front])
        grey[f"shape, {azimuth} degrees"] = _paint(triangles[is_front], shaded[is_front])
    return sheet(colored | grey, columns=len(AZIMUTHS))


def _paint(triangles: np.ndarray, colors: np.ndarray) -> np.ndarray:
    """Draws triangles (F, 3, 3) in [-1, 1] with colours (F, 3) on white, from back to front.

    Sorting by depth is sufficient for the small, uniform triangles of marching cubes.
    """
    side = SIZE * SUPERSAMPLING
    pixels = np.round((triangles[..., :2] * [1, -1] + 1) * side / 2).astype(np.int32)
    image = np.full((side, side, 3), 255, np.uint8)
    for index in triangles[..., 2].mean(1).argsort():
        cv2.fillConvexPoly(image, pixels[index], colors[index].tolist())
    return cv2.resize(image, (SIZE, SIZE), interpolation=cv2.INTER_AREA)
