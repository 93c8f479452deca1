"""From a grid of signed distances to a coloured triangle mesh."""

import numpy as np
import torch
from scipy import ndimage
from scipy.spatial import KDTree

from ._cameras import Cameras, look_up
from ._grid import Grid, trace

MIN_PIECE = 0.01  # drop components with less than this fraction of the largest one's volume
MIN_DISTANCE = 0.01  # cells between a node and the surface, so that no two vertices coincide
OCCLUSION_TOLERANCE = 2.0  # cells that a visible vertex may lie behind the first hit of its ray
MIN_COSINE = 0.1  # between a vertex's normal and the direction to a camera that colours it
BLEND_POWER = 4  # a view's weight is that cosine to this power; higher gives sharper colours
CHUNK = 4096  # vertices that are traced at once


def clean_up(grid: Grid) -> Grid:
    """Removes floaters, fills enclosed cavities, and pads the grid so that the surface is closed.

    Raises ValueError if no node is inside the object.
    """
    distances = np.pad(grid.distances.cpu().numpy(), 1, constant_values=1)
    labels = np.zeros(distances.shape, int)
    if not ndimage.label(distances < 0, output=labels):
        raise ValueError("no shape found: the views disagree, or the object is too thin")
    volumes = np.bincount(labels.ravel())
    volumes[0] = 0  # the outside
    is_kept = volumes >= MIN_PIECE * volumes.max()
    solid = np.asarray(ndimage.binary_fill_holes(is_kept[labels]))
    magnitudes = np.abs(distances).clip(min=MIN_DISTANCE)
    signed = np.where(solid, -magnitudes, magnitudes)
    return grid._replace(distances=grid.distances.new_tensor(signed))


def extract_surface(grid: Grid) -> tuple[np.ndarray, np.ndarray]:
    """The vertices (N, 3) and outward-facing triangles (F, 3) of the grid's surface."""
    from skimage.measure import marching_cubes

    distances = grid.distances.cpu().numpy()
    indices, faces, _, _ = marching_cubes(distances, level=0)
    offsets = indices - (np.array(distances.shape) - 1) / 2
    return grid.center.cpu().numpy() + grid.cell * offsets, faces


def color_vertices(
    vertices: np.ndarray, grid: Grid, cameras: Cameras, colors: np.ndarray
) -> np.ndarray:
    """Colours (N, 3) uint8 of vertices (N, 3), blended from the images (V, R, R, 3) that show them.
    A vertex that no view shows takes the colour of the nearest one that is shown.
    """
    device = grid.center.device
    images = torch.tensor(colors, device=device)
    blends, totals = [], []
    for points in torch.tensor(vertices, dtype=torch.float32, device=device).split(CHUNK):
        hits = trace(grid, points.expand(len(images), -1, -1), cameras.backward)
        depth = torch.linalg.vecdot(hits.first - points, cameras.backward[:, None])
        is_hidden = hits.found & (depth > OCCLUSION_TOLERANCE * grid.cell)
        cosines = cameras.backward @ grid.normals(points).T
        weights = cosines**BLEND_POWER * (cosines > MIN_COSINE) * ~is_hidden  # (V, P)
        samples = look_up(images, cameras.project(points))
        blends.append((weights[..., None] * samples).sum(0))
        totals.append(weights.sum(0))
    blend = torch.cat(blends).cpu().numpy()
    total = torch.cat(totals).cpu().numpy()

    is_seen = total > 0
    seen_colors = blend[is_seen] / total[is_seen, None]
    _, nearest = KDTree(vertices[is_seen]).query(vertices)
    return np.round(255 * seen_colors[nearest]).astype(np.uint8)
