"""A grid of signed distances, negative inside the object, and rays through it."""

import math
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

RAY_STEP = 1.5  # cells between the samples of a ray


class Grid(NamedTuple):
    """Signed distances at the nodes of a regular grid. Positions are in scene units."""

    distances: Tensor  # (X, Y, Z), in cells
    center: Tensor  # (3,)
    cell: float  # the side of a cell

    def nodes(self) -> Tensor:
        """The positions (X, Y, Z, 3) of the nodes."""
        device = self.center.device
        axes = [torch.arange(n, device=device) - (n - 1) / 2 for n in self.distances.shape]
        offsets = torch.stack(torch.meshgrid(axes, indexing="ij"), -1)
        return self.center + self.cell * offsets

    def at(self, points: Tensor) -> Tensor:
        """The distances (...), in cells, at points (..., 3), by trilinear interpolation."""
        x, y, z = (points - self.center).unbind(-1)
        half_x, half_y, half_z = ((n - 1) * self.cell / 2 for n in self.distances.shape)
        positions = torch.stack((z / half_z, y / half_y, x / half_x), -1).view(1, 1, 1, -1, 3)
        volume = self.distances[None, None]
        values = F.grid_sample(volume, positions, padding_mode="border", align_corners=True)
        return values.view(points.shape[:-1])

    def normals(self, points: Tensor) -> Tensor:
        """Unit normals (..., 3) at points (..., 3), by central differences."""
        steps = torch.eye(3, device=points.device) * self.cell / 2
        ahead = self.at(points[..., None, :] + steps)
        behind = self.at(points[..., None, :] - steps)
        return F.normalize(ahead - behind, dim=-1, eps=1e-3)


class Hits(NamedTuple):
    """The result of tracing rays through a grid."""

    found: Tensor  # (...) bool: whether the ray meets the surface
    first: Tensor  # (..., 3): the first intersection; only valid where `found`
    deepest: Tensor  # (..., 3): the point of the ray with the smallest signed distance


def empty_grid(low: Tensor, high: Tensor, cell: float) -> Grid:
    """A grid of zeros that covers the box between two corners (3,)."""
    shape = [math.ceil(side / cell) + 1 for side in (high - low).tolist()]
    return Grid(low.new_zeros(shape), (low + high) / 2, cell)


@torch.no_grad()
def trace(grid: Grid, points: Tensor, backward: Tensor, jitter: float = 0.0) -> Hits:
    """Traces horizontal rays from the cameras through `points` (V, P, 3), across the whole grid.

    backward: (V, 3), the directions to the cameras.
    jitter: offset of the samples along the ray, in units of the step length.
    """
    width, _, depth = grid.distances.shape
    count = math.ceil(math.hypot(width, depth) / RAY_STEP) + 2
    step = -backward[:, None] * RAY_STEP * grid.cell  # (V, 1, 3)
    to_middle = torch.linalg.vecdot(grid.center - points, backward[:, None])
    middle = points + to_middle[..., None] * backward[:, None]
    start = middle + (jitter - count / 2) * step
    offsets = torch.arange(count, device=points.device)[:, None] * step[:, :, None]
    distances = grid.at(start[:, :, None] + offsets)  # (V, P, count)

    smallest, deepest = distances.min(-1, keepdim=True)
    first_inside = (distances < 0).byte().argmax(-1, keepdim=True).clamp(min=1)
    before = distances.gather(-1, first_inside - 1)
    after = distances.gather(-1, first_inside)
    fraction = (before / (before - after).clamp(min=1e-6)).clamp(0, 1)
    first = first_inside - 1 + fraction
    return Hits(smallest[..., 0] < 0, start + first * step, start + deepest * step)
