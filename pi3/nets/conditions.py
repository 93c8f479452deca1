"""What Pi3X may know of views beside their images: depth, viewing rays and poses, each of any view.

Neither size nor frame of a scene reaches the network: lengths are in a unit of the scene's own, and
poses relative to one of its cameras.

B scenes, N views. Masks (B, N), of the views of which something is known, are arrays of numpy, so
that no device is asked how many there are.
"""

from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from .geometry import make_poses, unproject
from .host import in_float32

STATIC = 0.02  # cameras that all lie nearer than that to the first one count as one place


class Known(NamedTuple):
    """What is known of n views of a batch."""

    value: Tensor  # (n, ...)
    views: Tensor  # (n,), their numbers, scene after scene
    counts: list[int]  # how many of them each scene has that has any
    weight: float  # 1; 0: see `known`


class Conditions(NamedTuple):
    """What the network takes. None: no view has it."""

    depth: Known | None  # (n, 2, H, W): in the scene's unit, and 1 where it is known
    rays: Known | None  # (n, 2, H, W): x and y of the point with z = 1 that a pixel sees
    poses: Known | None  # (n, 4, 4): camera-to-world, in the scene's unit


@in_float32
def prepare(
    masks: dict[str, np.ndarray],
    depths: Tensor | None = None,
    rays: Tensor | None = None,
    poses: Tensor | None = None,
    depth_factor: Tensor | float = 1.0,
    pose_factor: Tensor | float = 1.0,
    noise: Tensor | None = None,
    training: bool = False,
) -> Conditions:
    """depths (B, N, H, W) along z, 0 where it is unknown; rays (B, N, H, W, 2), see `rays_of`;
    poses (B, N, 4, 4) camera-to-world. masks: of each that is given, by its name.

    For training: factors (B,) of the units; noise (B, N, 4, 4), rotations and translations that are
    applied to the poses; `training`, see `known`.
    """
    found: dict[str, Known | None] = dict.fromkeys(("depth", "rays", "poses"))
    unit = torch.ones(())
    with_depth = None
    if depths is not None:
        unit = depth_unit(depths) * depth_factor
        with_depth = on_device(masks["depths"].any(1), depths)
        found["depth"] = known(relative_depth(depths, unit), masks["depths"], training)
    if rays is not None:
        found["rays"] = known(rays.movedim(-1, 2), masks["rays"], training)
    if poses is not None:
        alone = masks["poses"].sum(1, keepdims=True) < 2  # one pose says nothing
        posed = masks["poses"] & ~alone
        mask = on_device(posed, poses)
        relative = relative_poses(poses, mask, unit.to(poses), with_depth, pose_factor)
        if noise is not None:
            place = relative[..., :3, 3] + noise[..., :3, 3]
            relative = make_poses(noise[..., :3, :3] @ relative[..., :3, :3], place)
        found["poses"] = known(relative, posed, training)
    return Conditions(**found)


def on_device(array: np.ndarray | np.generic, other: Tensor) -> Tensor:
    """An array as a tensor beside another one, without waiting."""
    return torch.tensor(array).to(other.device, non_blocking=True)


def known(values: Tensor, mask: np.ndarray, training: bool) -> Known | None:
    """The values (B, N, ...) of the views in a mask. In training, where all processes wait for the
    gradient of every weight, the first view stands with weight 0 where there are none.
    """
    numbers = np.flatnonzero(mask)
    counts = [count for count in mask.sum(1).tolist() if count]
    weight = 1.0
    if not counts:
        if not training:
            return None
        numbers, counts, weight = np.zeros(1, int), [1], 0.0
    views = on_device(numbers, values)
    return Known(values.flatten(0, 1)[views], views, counts, weight)


def rays_of(intrinsics: Tensor, height: int, width: int) -> Tensor:
    """Intrinsics (..., 3, 3) in pixels -> (..., H, W, 2), x and y of the point with z = 1 that each
    pixel sees, half a pixel off, as the published weights were trained.
    """
    ones = intrinsics.new_ones(*intrinsics.shape[:-2], height, width)
    moved = intrinsics.clone()
    moved[..., :2, 2] -= 0.5
    return unproject(ones, moved)[..., :2]


def depth_unit(depths: Tensor) -> Tensor:
    """The mean (B,) of all known depth of each scene; 1 where there is none."""
    count = (depths > 0).sum((1, 2, 3))
    return torch.where(count > 0, depths.sum((1, 2, 3)) / count.clamp(min=1), 1.0)


def relative_depth(depths: Tensor, unit: Tensor) -> Tensor:
    """(B, N, 2, H, W): depth in units (B,), and 1 where it is known."""
    depth = depths / (unit[:, None, None, None] + 1e-8)
    return torch.stack((depth, (depth > 0).float()), 2)


def relative_poses(
    poses: Tensor,
    mask: Tensor,
    unit: Tensor,
    with_depth: Tensor | None = None,
    factor: Tensor | float = 1.0,
) -> Tensor:
    """Poses (B, N, 4, 4), relative to the first one in the mask, in units (B,) or (). In a scene
    without depth (B,) the mean distance to the first camera becomes 1 / factor, if they move.
    """
    scenes = torch.arange(len(poses), device=poses.device)
    first = mask.int().argmax(1)
    reference = poses[scenes, first][:, None]  # (B, 1, 4, 4)
    turn = reference[..., :3, :3].mT
    place = poses[..., :3, 3:] - reference[..., :3, 3:]  # first: large numbers would be rounded
    place = (turn @ place)[..., 0] / unit.view(-1, 1, 1)
    others = mask & (torch.arange(mask.shape[1], device=mask.device) != first[:, None])
    distance = torch.where(others, place.norm(dim=-1), 0.0)
    moving = distance.amax(1) >= STATIC
    if with_depth is not None:
        moving = moving & ~with_depth
    mean = distance.sum(1) / others.sum(1).clamp(min=1) * factor
    place = torch.where(moving[:, None, None], place / (mean[:, None, None] + 1e-8), place)
    return make_poses(turn @ poses[..., :3, :3], place)
