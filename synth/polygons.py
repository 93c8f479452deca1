"""Triangles of polygons, and normals where a file has none."""

import numpy as np
from scipy.sparse import csr_array

from common.files.disk import tell_once

ROUND = np.cos(np.deg2rad(40))  # of the largest angle by which a round surface bends at an edge


def _tiny(x: np.ndarray) -> float:
    """What to divide by in place of 0. A mesh may have any unit, so no length is too small."""
    return float(np.finfo(np.result_type(x, np.float32)).tiny)


def unit(x: np.ndarray) -> np.ndarray:
    return x / np.linalg.norm(x, axis=-1, keepdims=True).clip(_tiny(x))


def face_normals(corners: np.ndarray) -> np.ndarray:
    """Normals (F, 3), as long as the triangles are large."""
    return np.cross(corners[:, 1] - corners[:, 0], corners[:, 2] - corners[:, 0])


def complete_normals(corners: np.ndarray, normals: np.ndarray) -> np.ndarray:
    """Unit normals at the corners of triangles, both (F, 3, 3). Where they are 0, the mean of all
    triangles that meet there, by their angles, but for those beyond an edge.
    """
    is_known = np.abs(normals).sum(-1, keepdims=True) > 0
    if is_known.all():
        return unit(normals)
    flat = unit(face_normals(corners))
    sides = unit(np.roll(corners, -1, 1) - corners)
    angles = np.arccos((-sides * np.roll(sides, 1, 1)).sum(-1).clip(-1, 1)).ravel()
    points = corners.reshape(-1, 3)
    grid = np.rint(points / np.ptp(points, 0).max().clip(_tiny(points)) * 1e6)
    place = np.unique(grid, axis=0, return_inverse=True)[1].ravel()
    share = csr_array((np.ones(len(place)), (np.arange(len(place)), place)))
    one, other = (share @ share.T).nonzero()  # all pairs of corners that meet
    near = (flat[one // 3] * flat[other // 3]).sum(-1) > ROUND
    smooth = np.zeros((len(place), 3))
    np.add.at(smooth, one[near], (flat[other // 3] * angles[other, None])[near])
    return unit(np.where(is_known, normals, smooth.reshape(-1, 3, 3)))


def triangulate(places: np.ndarray, sizes: np.ndarray) -> np.ndarray:
    """Triangles (T, 3) that fill polygons, as rows of `places` (C, 3): the corners of all polygons,
    one after the other. sizes (P,): their numbers of corners.
    """
    starts = np.cumsum(sizes) - sizes
    found = []
    for size in np.unique(sizes[sizes > 2]):
        fan = np.array([(0, i, i + 1) for i in range(1, size - 1)])
        rows = starts[sizes == size][:, None, None] + fan
        normals = face_normals(places[rows].reshape(-1, 3, 3)).reshape(len(rows), -1, 3)
        whole = normals.sum(1, keepdims=True)
        fits = ((normals * whole).sum(-1) >= -1e-9 * (whole**2).sum(-1)).all(1)
        found.append(rows[fits].reshape(-1, 3))
        for row, normal in zip(rows[~fits], whole[~fits, 0], strict=True):
            start = row[0, 0]
            found.append(start + cut_ears(places[start : start + size], normal, fan))
    return np.concatenate(found)


def cut_ears(polygon: np.ndarray, normal: np.ndarray, fan: np.ndarray) -> np.ndarray:
    """Triangles (T, 3) that fill a polygon (N, 3) with notches; without the package, `fan`."""
    try:
        from mapbox_earcut import triangulate_float64
    except ImportError:
        tell_once("WARNING: concave faces get filled in: pip install -r requirements-meshes.txt")
        return fan
    flat = np.delete(polygon, np.abs(normal).argmax(), 1)
    found = triangulate_float64(flat, np.array([len(flat)], np.uint32)).reshape(-1, 3).astype(int)
    is_turned = face_normals(polygon[found]).sum(0) @ normal < 0
    return found[:, ::-1] if is_turned else found
