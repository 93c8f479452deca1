"""Panoramas: 12 views of an equirectangular image, whose distances are merged into one map.

u runs once around and v from the top: theta = (1 - u) 2 pi, phi = v pi, and the direction is (sin
phi cos theta, sin phi sin theta, cos phi), with z up.
"""

import warnings

import cv2
import numpy as np
from scipy import sparse
from scipy.sparse.linalg import lsmr

from .host import as_array

MERGE_WIDTH = 1920  # the merge is solved at this width at most

# Neighbours (rows down, columns right) and their factors, of two gradients and a Laplacian.
STENCILS = (
    {(0, 0): -1.0, (0, 1): 1.0},
    {(0, 0): -1.0, (1, 0): 1.0},
    {(0, 0): -4.0, (0, 1): 1.0, (0, -1): 1.0, (1, 0): 1.0, (-1, 0): 1.0},
)


def aspect_fault(image: np.ndarray) -> str:
    """What is wrong if an image (H, W, 3) cannot be a whole panorama; else ""."""
    is_whole = abs(image.shape[1] / image.shape[0] - 2) <= 0.02
    return "" if is_whole else "a panorama must have a 2:1 aspect ratio"


def infer_panorama(model, image: np.ndarray, view_size: int = 512, **options) -> dict:
    """Geometry of a panorama (H, W, 3) uint8: that of its views, whose camera is known, merged.

    options: further arguments of `MoGe.infer`. Returns "distance" (H, W) along the rays and
    "points" (H, W, 3) with z up, in metres if the model has them, and "mask" (H, W) bool.
    """
    image = as_array(image)
    if fault := aspect_fault(image):
        warnings.warn(fault, stacklevel=2)
    height, width = image.shape[:2]
    cameras, K = panorama_cameras()
    distances, masks = [], []
    for view in split_panorama(image, cameras, K, view_size):
        out = model.infer_image(view, fov_x=90.0, apply_mask=False, **options)
        distances.append(np.linalg.norm(out["points"], axis=-1))
        masks.append(out["mask"])
    size = (min(width, MERGE_WIDTH), min(height, MERGE_WIDTH // 2))
    distance, mask = merge_panorama(*size, distances, masks, cameras, K)
    # The merge has lost their size: back to that of the views, by the median over all pixels
    again = split_panorama(distance, cameras, K, view_size)
    ratios = [own[mask] / now[mask] for own, now, mask in zip(distances, again, masks, strict=True)]
    ratios = np.concatenate(ratios)
    distance = distance * (float(np.median(ratios)) if ratios.size else 1.0)
    distance = cv2.resize(distance, (width, height), interpolation=cv2.INTER_LINEAR)
    mask = cv2.resize(mask.astype(np.uint8), (width, height), interpolation=cv2.INTER_NEAREST) > 0
    points = distance[..., None] * panorama_directions(width, height)
    return {"distance": distance, "points": points, "mask": mask}


def panorama_cameras() -> tuple[np.ndarray, np.ndarray]:
    """(Rotations (12, 3, 3) from the world to cameras that look at an icosahedron's corners, K)."""
    golden = (1 + 5**0.5) / 2
    corners = [(0, 1, golden), (0, -1, golden), (0, 1, -golden), (0, -1, -golden)]
    corners += [(1, golden, 0), (-1, golden, 0), (1, -golden, 0), (-1, -golden, 0)]
    corners += [(golden, 0, 1), (golden, 0, -1), (-golden, 0, 1), (-golden, 0, -1)]
    rotations = []
    for corner in corners:
        forward = np.array(corner) / np.linalg.norm(corner)
        right = np.cross(forward, (0, 0, 1))
        right /= np.linalg.norm(right)
        rotations.append([right, np.cross(forward, right), forward])
    K = np.float32([[0.5, 0, 0.5], [0, 0.5, 0.5], [0, 0, 1]])
    return np.float32(rotations), K


def panorama_directions(width: int, height: int) -> np.ndarray:
    """Unit directions (height, width, 3) float32 of the pixels of a panorama."""
    theta = (1 - (np.arange(width) + 0.5) / width) * 2 * np.pi
    phi = (np.arange(height)[:, None] + 0.5) / height * np.pi
    x = np.sin(phi) * np.cos(theta)
    y = np.sin(phi) * np.sin(theta)
    return np.stack([x, y, np.broadcast_to(np.cos(phi), x.shape)], -1).astype(np.float32)


def directions_to_uv(directions: np.ndarray) -> np.ndarray:
    """Where directions (..., 3) of any length lie on the panorama: (u, v) in 0..1 (..., 2)."""
    x, y, z = np.moveaxis(directions, -1, 0)
    u = (1 - np.arctan2(y, x) / (2 * np.pi)) % 1
    v = np.arctan2(np.hypot(x, y), z) / np.pi
    return np.stack([u, v], -1).astype(np.float32)


def split_panorama(image: np.ndarray, cameras: np.ndarray, K: np.ndarray, size: int) -> list:
    """Views (size, size, ...) of a panorama (H, W, ...)."""
    height, width = image.shape[:2]
    image = np.concatenate([image[:, -2:], image, image[:, :2]], 1)  # on across the seam
    centres = (np.arange(size) + 0.5) / size
    u, v = np.meshgrid(centres, centres)
    rays = np.stack([u, v, np.ones_like(u)], -1) @ np.linalg.inv(K).T
    views = []
    for rotation in cameras:
        uv = directions_to_uv(rays @ rotation)
        x = uv[..., 0] * width - 0.5 + 2
        y = uv[..., 1] * height - 0.5
        views.append(cv2.remap(image, x, y, cv2.INTER_LINEAR, borderMode=cv2.BORDER_REPLICATE))
    return views


def merge_panorama(
    width: int,
    height: int,
    distances: list[np.ndarray],
    masks: list[np.ndarray],
    cameras: np.ndarray,
    K: np.ndarray,
) -> tuple[np.ndarray, np.ndarray]:
    """Distances along the rays of views (size, size), each right up to a factor of its own, merged
    into a panorama: distance (H, W) up to one factor, and mask (H, W).

    Least squares in the logarithm, from coarse to fine: gradients and Laplacians of the result
    should be those of the views, averaged over the ones that see a pixel. So no factors show.
    """
    start = None
    if max(width, height) > 256:
        coarse, _ = merge_panorama(width // 2, height // 2, distances, masks, cameras, K)
        start = cv2.resize(np.log(coarse), (width, height), interpolation=cv2.INTER_LINEAR).ravel()
    directions = panorama_directions(width, height)
    logs, seen = [], []
    for distance, mask, rotation in zip(distances, masks, cameras, strict=True):
        place = directions @ (K @ rotation).T
        z = place[..., 2]
        u, v = np.moveaxis(place[..., :2] / np.where(z > 0, z, 1)[..., None], -1, 0)
        x = u * distance.shape[1] - 0.5
        y = v * distance.shape[0] - 0.5
        log = np.log(np.where(mask, distance, 1)).astype(np.float32)
        logs.append(cv2.remap(log, x, y, cv2.INTER_LINEAR, borderMode=cv2.BORDER_REPLICATE))
        mask = mask.astype(np.uint8)
        known = cv2.remap(mask, x, y, cv2.INTER_NEAREST, borderMode=cv2.BORDER_REPLICATE) > 0
        seen.append(known & (z > 0) & (u >= 0) & (u <= 1) & (v >= 0) & (v <= 1))
    logs, seen = np.stack(logs), np.stack(seen)  # (views, H, W)

    parts = [equations(logs, seen, stencil) for stencil in STENCILS]
    matrices, targets = zip(*parts, strict=True)
    options = {"atol": 1e-5, "btol": 1e-5, "x0": start}
    solution = lsmr(sparse.vstack(matrices), np.concatenate(targets), **options)[0]
    return np.exp(solution).reshape(height, width).astype(np.float32), seen.any(0)


def equations(logs: np.ndarray, seen: np.ndarray, stencil: dict) -> tuple:
    """(sparse matrix, right-hand sides): the stencil of the result is the mean one of the views."""
    height, width = logs.shape[1:]
    pixels = np.arange(height * width).reshape(height, width)
    top = max(-row for row, _ in stencil)
    bottom = height - max(row for row, _ in stencil)

    def neighbour(values: np.ndarray, row: int, column: int) -> np.ndarray:
        """The values there, for each pixel that has all its neighbours. Columns wrap around."""
        return np.roll(values, -column, -1)[..., top + row : bottom + row, :]

    total = 0.0
    valid = True
    for (row, column), factor in stencil.items():
        total = total + factor * neighbour(logs, row, column)
        valid = valid & neighbour(seen, row, column)
    count = valid.sum(0)
    used = count > 0
    target = (total * valid).sum(0)[used] / count[used]
    rows = np.arange(used.sum())
    matrix = sparse.csr_matrix((len(rows), pixels.size))
    for (row, column), factor in stencil.items():
        columns = neighbour(pixels, row, column)[used]
        factors = np.full(len(rows), factor)
        matrix = matrix + sparse.csr_matrix((factors, (rows, columns)), matrix.shape)
    return matrix, target
