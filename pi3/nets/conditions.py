"""Pi3X's optional conditioning inputs: depth, viewing rays and poses, each for any subset of views.

The network sees neither the scale nor the world frame of a scene: lengths are normalized per scene,
and poses are relative to one of the scene's cameras.

B scenes, N views. The masks (B, N) mark the views that have an input. They are NumPy arrays, so
that counting those views needs no device synchronization.
"""

from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from .geometry import make_poses, unproject
from .host import in_float32

STATIC = 0.02  # cameras count as static if all are within this distance of the first one


class Known(NamedTuple):
    """One conditioning input, for the n views of a batch that have it."""

    value: Tensor  # (n, ...)
    views: Tensor  # (n,), indices into the flattened B * N views
    counts: list[int]  # number of these views per scene, omitting scenes with none
    weight: float  # 1, or 0 for a placeholder view: see `known`


class Conditions(NamedTuple):
    """The network's conditioning inputs. A field is None if no view has that input."""

    depth: Known | None  # (n, 2, H, W): depth in the scene's unit, and its valid mask
    rays: Known | None  # (n, 2, H, W): x and y of each pixel's ray at z = 1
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
    """Normalizes depths, rays and poses, and packs them as `Conditions`.

    masks: a view mask (B, N) for each given input, keyed by the argument's name.
    depths: (B, N, H, W) along z, 0 where unknown.
    rays: (B, N, H, W, 2), x and y of each pixel's ray at z = 1.
    poses: (B, N, 4, 4), camera-to-world.

    For training only:
    depth_factor, pose_factor: (B,), extra factors on the normalization scales of depths and poses.
    noise: (B, N, 4, 4), rotations and translations that perturb the poses.
    training: if no view has an input, pass a placeholder with weight 0; see `known`.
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
        alone = masks["poses"].sum(1, keepdims=True) < 2  # a single pose carries no information
        posed = masks["poses"] & ~alone
        mask = on_device(posed, poses)
        relative = relative_poses(poses, mask, unit.to(poses), with_depth, pose_factor)
        if noise is not None:
            place = relative[..., :3, 3] + noise[..., :3, 3]
            relative = make_poses(noise[..., :3, :3] @ relative[..., :3, :3], place)
        found["poses"] = known(relative, posed, training)
    return Conditions(**found)


def on_device(array: np.ndarray | np.generic, other: Tensor) -> Tensor:
    """Copies `array` to the device of `other` without blocking."""
    return torch.tensor(array).to(other.device, non_blocking=True)


def known(values: Tensor, mask: np.ndarray, training: bool) -> Known | None:
    """Selects the views in `mask` from `values` (B, N, ...). Returns None if the mask is empty.

    In training, an empty mask selects the first view with weight 0 instead, because all ranks wait
    for a gradient of every parameter.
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
    """Converts intrinsics (..., 3, 3) in pixels to rays (..., H, W, 2): x and y at z = 1.

    The ray of pixel (u, v) passes through (u + 0.5, v + 0.5), because the published weights were
    trained with that half-pixel offset.
    """
    ones = intrinsics.new_ones(*intrinsics.shape[:-2], height, width)
    moved = intrinsics.clone()
    moved[..., :2, 2] -= 0.5
    return unproject(ones, moved)[..., :2]


def depth_unit(depths: Tensor) -> Tensor:
    """Returns each scene's mean valid depth (B,), or 1 for a scene without depth."""
    count = (depths > 0).sum((1, 2, 3))
    return torch.where(count > 0, depths.sum((1, 2, 3)) / count.clamp(min=1), 1.0)


def relative_depth(depths: Tensor, unit: Tensor) -> Tensor:
    """Returns (B, N, 2, H, W): the depth divided by `unit` (B,), and its valid mask."""
    depth = depths / (unit[:, None, None, None] + 1e-8)
    return torch.stack((depth, (depth > 0).float()), 2)


def relative_poses(
    poses: Tensor,
    mask: Tensor,
    unit: Tensor,
    with_depth: Tensor | None = None,
    factor: Tensor | float = 1.0,
) -> Tensor:
    """Returns `poses` (B, N, 4, 4) relative to the first view in `mask`.

    Translations are divided by `unit`, (B,) or a scalar. A scene with moving cameras but no depth
    is scaled differently: the mean distance to its first camera becomes 1 / factor.
    with_depth: (B,), whether each scene has depth. None means that no scene has.
    """
    scenes = torch.arange(len(poses), device=poses.device)
    first = mask.int().argmax(1)
    reference = poses[scenes, first][:, None]  # (B, 1, 4, 4)
    turn = reference[..., :3, :3].mT
    # Subtract before rotating, or large coordinates would lose precision
    place = poses[..., :3, 3:] - reference[..., :3, 3:]
    place = (turn @ place)[..., 0] / unit.view(-1, 1, 1)
    others = mask & (torch.arange(mask.shape[1], device=mask.device) != first[:, None])
    distance = torch.where(others, place.norm(dim=-1), 0.0)
    moving = distance.amax(1) >= STATIC
    if with_depth is not None:
        moving = moving & ~with_depth
    mean = distance.sum(1) / others.sum(1).clamp(min=1) * factor
    place = torch.where(moving[:, None, None], place / (mean[:, None, None] + 1e-8), place)
    return make_poses(turn @ poses[..., :3, :3], place)
