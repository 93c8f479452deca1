"""Fitting a grid of signed distances to the silhouettes and normals of the views."""

import math
from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from scipy import ndimage
from torch import Tensor
from tqdm import tqdm

from common.bars import progress_bar

from ._cameras import Cameras, align_cameras, look_up, shift_cameras, to_coordinates
from ._grid import Grid, empty_grid, trace
from ._views import IMAGE_WIDTH, Views

# The settings for views of REFERENCE_SIZE; `_plan` adapts them to other sizes
REFERENCE_SIZE = 256  # pixels
COARSE_CELLS = 64  # along the longest side of the grid
FINE_CELLS = 96
OUTLINE_WEIGHT = 3.0  # this weight and the next two are relative to the normal loss
EIKONAL_WEIGHT = 0.1
SMOOTHNESS_WEIGHT = 0.2
RIDGE_POWER = 4  # higher values smooth the middle of a thin part less; 0 smooths it like the rest
SMALLEST_SIZE = 64  # pixels; smaller views use the settings for this size
LARGEST_SIZE = 512  # pixels; larger views use the settings for this size, to bound the run time

COARSE_STEPS = 400
FINE_STEPS = 80
RAYS = 500  # per view and step
LEARNING_RATE = 0.07  # cells per step; it falls to a tenth in each stage
SHIFT_LEARNING_RATE = 6e-4  # scene units per step
STRIDES = (8, 4, 2, 1)  # node spacing of each correction grid, in cells

BOX_MARGIN = 0.04  # scene units between the visual hull and the border of the grid
RAY_MARGIN = 3.0  # rays are cast up to this many cells outside the silhouette
HULL_SLACK = 2.0  # cells the surface may extend beyond the hull; floaters past it would block rays
OUTLINE_BLUR = 0.6  # pixels; smooths the staircase of a binary mask
INSIDE_DEPTH = 0.5  # a ray well inside the silhouette must reach this many cells below the surface
OUTSIDE_BAND = 1.0  # a ray up to this many cells outside the silhouette must pass near the surface
NORMAL_TOLERANCE = 0.1  # radians; the loss is quadratic below it and linear above
GRAZING_WEIGHT = 0.3  # loss weight of a normal seen edge-on; rises by 1 if it faces the camera
SURFACE_BAND = 2.0  # cells; the standard deviation of the regularizers' weight around the surface
FAR_WEIGHT = 0.02  # the regularizers' weight far from the surface


class _Stage(NamedTuple):
    cells: int
    steps: int
    outline_weight: float
    smoothness_weight: float
    ridge_power: float


class _Targets(NamedTuple):
    outlines: Tensor  # (V, R, R, 1): signed distance to the outline, in scene units
    normals: Tensor  # (V, R, R, 3): see Views


def fit(
    views: Views, device: torch.device, hull_only: bool, progress: bool
) -> tuple[Grid, Cameras]:
    """Returns the object's signed distance grid, and the cameras with their fitted shifts.

    Raises ValueError if no point lies inside all silhouettes.
    """
    outlines = np.stack([_outline_distances(alpha) for alpha in views.alpha])
    targets = _Targets(
        torch.tensor(outlines[..., None], dtype=torch.float32, device=device),
        torch.tensor(views.normals, dtype=torch.float32, device=device),
    )
    cameras = align_cameras(views.alpha >= 0.5, device)
    low, high = _bounding_box(targets.outlines, cameras)
    longest_side = (high - low).max().item()
    stages = _plan(views.alpha.shape[1])
    grids = [empty_grid(low, high, longest_side / stage.cells) for stage in stages]
    if hull_only:
        return _visual_hull(grids[-1], targets.outlines, cameras), cameras

    grid = _visual_hull(grids[0], targets.outlines, cameras)
    rng = np.random.default_rng(0)
    total = sum(stage.steps for stage in stages)
    with progress_bar(None, "mesh", total, unit="step", disable=not progress) as bar:
        for stage, finer in zip(stages, grids, strict=True):
            grid = finer._replace(distances=grid.at(finer.nodes()) * grid.cell / finer.cell)
            rays = _draw_rays(outlines < RAY_MARGIN * grid.cell, stage.steps, rng).to(device)
            grid, cameras = _optimize(grid, cameras, targets, rays, stage, rng, bar)
    return grid, cameras


def _plan(size: int) -> list[_Stage]:
    """Returns the coarse and fine stages for views of `size` pixels.

    Small views are more inconsistent relative to the object's size, so they get a coarser grid,
    more smoothing and a lower silhouette weight.
    """
    scale = min(max(size, SMALLEST_SIZE), LARGEST_SIZE) / REFERENCE_SIZE
    trust = min(scale, 1)
    fine = _Stage(
        cells=round(FINE_CELLS * math.sqrt(scale)),
        steps=FINE_STEPS,
        outline_weight=OUTLINE_WEIGHT * trust,
        smoothness_weight=SMOOTHNESS_WEIGHT / trust,
        ridge_power=float(np.interp(size, (SMALLEST_SIZE, REFERENCE_SIZE), (0, RIDGE_POWER))),
    )
    coarse = fine._replace(cells=min(COARSE_CELLS, fine.cells), steps=COARSE_STEPS)
    return [coarse, fine]


# ------------------------------------------------------------------------------ the start


def _outline_distances(alpha: np.ndarray) -> np.ndarray:
    """The signed distance (R, R) of each pixel to the outline, in scene units, negative inside."""
    mask = alpha >= 0.5
    to_background = np.asarray(ndimage.distance_transform_edt(mask))
    to_object = np.asarray(ndimage.distance_transform_edt(~mask))
    pixels = np.where(mask, 0.5 - to_background, to_object - 0.5)
    pixels = np.where(np.abs(pixels) <= 0.5, 0.5 - alpha, pixels)  # anti-aliasing is more precise
    return ndimage.gaussian_filter(pixels, OUTLINE_BLUR) * IMAGE_WIDTH / len(alpha)


def _visual_hull(grid: Grid, outlines: Tensor, cameras: Cameras) -> Grid:
    """Returns `grid` filled with the signed distances of the silhouettes' visual hull."""
    coordinates = cameras.project(grid.nodes().view(-1, 3))
    distances = look_up(outlines, coordinates).amax(0) / grid.cell
    return grid._replace(distances=distances.view(grid.distances.shape))


def _bounding_box(outlines: Tensor, cameras: Cameras) -> tuple[Tensor, Tensor]:
    """The low and high corner (3,) of a box around the visual hull."""
    corner = outlines.new_full((3,), IMAGE_WIDTH / 2)
    hull = _visual_hull(empty_grid(-corner, corner, IMAGE_WIDTH / 64), outlines, cameras)
    near = hull.nodes()[hull.distances < 1]  # thin parts may lie between the nodes
    if len(near) == 0:
        raise ValueError("no point lies inside all six silhouettes: the views must show one object")
    return near.amin(0) - BOX_MARGIN, near.amax(0) + BOX_MARGIN


def _draw_rays(regions: np.ndarray, steps: int, rng: np.random.Generator) -> Tensor:
    """Samples random image coordinates (steps, V, RAYS, 2) inside the masks `regions` (V, R, R).

    Sampling in advance on the CPU gives every device the same rays, and never stalls a GPU.
    """
    rays = []
    for region in regions:
        pixels = rng.choice(np.argwhere(region), (steps, RAYS))
        positions = pixels + rng.uniform(-0.5, 0.5, pixels.shape)
        rays.append(to_coordinates(positions[..., 0], positions[..., 1], len(region)))
    return torch.tensor(np.stack(rays, 1), dtype=torch.float32)


# ------------------------------------------------------------------------------ optimisation


def _optimize(
    start: Grid,
    start_cameras: Cameras,
    targets: _Targets,
    rays: Tensor,
    stage: _Stage,
    rng: np.random.Generator,
    bar: tqdm,
) -> tuple[Grid, Cameras]:
    """Runs one optimization stage with Adam.

    The normal loss only affects the cells next to a ray's hit point. So additive corrections to the
    grid are learned at several resolutions at once: the coarse ones move whole surface regions.
    """
    corrections = []
    for stride in STRIDES:
        shape = [math.ceil((n - 1) / stride) + 1 for n in start.distances.shape]
        corrections.append(rays.new_zeros((1, 1, *shape), requires_grad=True))
    sideways = rays.new_zeros(len(start_cameras.shifts), requires_grad=True)
    groups = [{"params": corrections}, {"params": [sideways], "lr": SHIFT_LEARNING_RATE}]
    optimizer = torch.optim.Adam(groups, LEARNING_RATE, betas=(0.9, 0.99), eps=1e-6)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.1, stage.steps)
    floor = _visual_hull(start, targets.outlines, start_cameras).distances - HULL_SLACK

    for coordinates in rays:
        grid = _corrected(start, corrections, floor)
        cameras = shift_cameras(start_cameras, sideways)
        points = cameras.unproject(coordinates).detach()
        hits = trace(grid, points, cameras.backward, jitter=rng.random())

        # Reprojecting gives `coordinates` with a gradient. Only the silhouette loss moves cameras
        to_outline = look_up(targets.outlines, cameras.project(points))[..., 0] / grid.cell
        normals = look_up(targets.normals, coordinates) * hits.found[..., None]
        eikonal, roughness = _regularizers(grid.distances, stage.ridge_power)
        loss = _normal_loss(grid.normals(hits.first), normals, cameras.backward)
        loss = loss + stage.outline_weight * _outline_loss(grid.at(hits.deepest), to_outline)
        loss = loss + EIKONAL_WEIGHT * eikonal + stage.smoothness_weight * roughness

        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        schedule.step()
        bar.update()

    with torch.no_grad():
        return _corrected(start, corrections, floor), shift_cameras(start_cameras, sideways)


def _corrected(grid: Grid, corrections: list[Tensor], floor: Tensor) -> Grid:
    """Adds the coarse-to-fine `corrections` (1, 1, x, y, z) to the grid, clamped to >= `floor`."""
    total = corrections[0]
    for finer in corrections[1:]:
        total = finer + F.interpolate(total, finer.shape[2:], mode="trilinear", align_corners=True)
    return grid._replace(distances=(grid.distances + total[0, 0]).clamp(min=floor))


def _normal_loss(found: Tensor, target: Tensor, backward: Tensor) -> Tensor:
    """Robust loss between normals (V, P, 3), since generated views can contradict each other.

    The length of a target normal is its confidence. Targets that face their camera have the
    largest weight, and those that face away are ignored.
    """
    confidence = target.norm(dim=-1)
    target = F.normalize(target, dim=-1)
    facing = torch.linalg.vecdot(target, backward[:, None])
    weight = confidence * (facing > 0) * (GRAZING_WEIGHT + facing)
    error = ((found - target).square().sum(-1) + NORMAL_TOLERANCE**2).sqrt()
    return (weight * error).sum() / weight.sum().clamp(min=1)


def _outline_loss(smallest: Tensor, to_outline: Tensor) -> Tensor:
    """Silhouette loss. Both arguments are (V, P), in cells.

    Near the outline, the smallest signed distance along a ray (`smallest`) should equal its pixel's
    distance to the outline (`to_outline`). Further inside, the ray only has to enter the object.
    Further outside, it only has to stay clear of the object.
    """
    excess = smallest - to_outline.clamp(min=-INSIDE_DEPTH)
    excess = torch.where(to_outline < -INSIDE_DEPTH, excess.clamp(min=0), excess)
    excess = torch.where(to_outline > OUTSIDE_BAND, excess.clamp(max=0), excess)
    return F.smooth_l1_loss(excess, torch.zeros_like(excess), beta=0.5)


def _regularizers(distances: Tensor, ridge_power: float) -> tuple[Tensor, Tensor]:
    """Returns the eikonal and squared-Laplacian losses of `distances` (X, Y, Z).

    Both are means with more weight near the surface.

    A distance field has a ridge in the middle of a thin part, and flattening the ridge would erase
    the part. Central differences cancel on a ridge. So the slope uses one-sided differences, and
    the Laplacian is ignored where central differences cancel. On perturbed views of a chair, this
    raised the volume IoU from 0.72 to 0.85.
    """
    inner = distances[1:-1, 1:-1, 1:-1]
    neighbors = (
        (distances[:-2, 1:-1, 1:-1], distances[2:, 1:-1, 1:-1]),
        (distances[1:-1, :-2, 1:-1], distances[1:-1, 2:, 1:-1]),
        (distances[1:-1, 1:-1, :-2], distances[1:-1, 1:-1, 2:]),
    )
    one_sided = torch.full_like(inner, 1e-8)  # squared slope from one-sided differences
    central = torch.zeros_like(inner)  # squared slope from central differences
    laplacian = torch.zeros_like(inner)
    for before, after in neighbors:
        behind = inner - before
        ahead = after - inner
        one_sided = one_sided + (behind.square() + ahead.square()) / 2
        central = central + (behind + ahead).detach().square() / 4
        laplacian = laplacian + ahead - behind

    bands = (inner.detach().abs() / SURFACE_BAND).clamp(max=5)  # avoids slow denormals in exp
    weight = torch.exp(-bands.square() / 2) + FAR_WEIGHT
    weight = weight / weight.sum()
    off_ridge = (central / one_sided.detach()) ** ridge_power
    eikonal = (weight * (one_sided.sqrt() - 1).square()).sum()
    roughness = (weight * off_ridge * laplacian.square()).sum()
    return eikonal, roughness
