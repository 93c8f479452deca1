"""Conditions for training Pi3X: depth, rays and poses of random views, with some noise.

The data loader adds them to each sample, as a pure function of the seed and the sample's position.
"""

from collections.abc import Callable

import numpy as np
import torch
from scipy.spatial.transform import Rotation

from common import data
from common.config import Config

from ..nets.conditions import on_device, prepare, rays_of

NAMES = ("depths", "rays", "poses")
STREAM = 7  # selects a random stream that is independent of the one used to read the sample
UNITS = (0.8, 1.2)  # range of the random factors on a scene's depth and pose units


def with_conditions(read: Callable[..., dict], cfg: Config) -> Callable[..., dict]:
    """Wraps `read` to add random conditioning inputs (depth, rays, poses) to each sample."""

    def read_given(key: tuple, attempt: int = 0) -> dict:
        sample = read(key, attempt)
        return sample | draw(data.rng(cfg.seed, key[0], attempt, STREAM), sample, cfg.conditions)

    return read_given


def draw(rng: np.random.Generator, sample: dict, shares: dict) -> dict:
    """Randomly chooses the conditioning inputs for `sample`.

    shares: the probability of each input, from the config section `conditions`.

    Returns a dict with:
    uses: {name: N bools}, which views are given depth, rays and a pose.
    given_depth: (N, H, W), 0 where unknown.
    units: (2,), random factors on the normalization scales of the depth and the poses.
    pose_noise: (N, 4, 4).
    """
    views = len(sample["depth"])
    uses = {name: rng.random(views) < shares[name] for name in NAMES}
    uses["depths"] &= sample["depth"].any()
    plain = rng.random() < shares["plain"]
    if uses["poses"].sum() < 2:
        uses["poses"][:] = False
    return {
        "uses": {name: (use & (not plain)).tolist() for name, use in uses.items()},
        "given_depth": thinned(rng, sample["depth"]),
        "units": rng.uniform(*UNITS, 2).astype(np.float32),
        "pose_noise": pose_noise(rng, views),
    }


def thinned(rng: np.random.Generator, depth: np.ndarray) -> np.ndarray:
    """Adds 1 % noise to `depth` (N, H, W), and randomly sparsifies it.

    Keeps either all pixels, 1 to 20 % of them, or all except one rectangle per view.
    """
    known = np.ones(depth.shape, np.float32)
    kind = rng.integers(3)
    if kind == 1:
        known = rng.random(depth.shape, np.float32) < rng.uniform(0.01, 0.2)
    if kind == 2:
        for view in known:
            top, bottom = np.sort(rng.integers(0, view.shape[0] + 1, 2))
            left, right = np.sort(rng.integers(0, view.shape[1] + 1, 2))
            view[top:bottom, left:right] = 0
    noise = 1 + 0.01 * rng.standard_normal(depth.shape, np.float32)
    return depth * known * noise


def pose_noise(rng: np.random.Generator, views: int) -> np.ndarray:
    """Returns small random rigid transforms (N, 4, 4) for half of the scenes, else identities.

    The first view always gets the identity.
    """
    move = 0.05 * rng.random() * rng.standard_normal((views, 3))
    turn = np.radians(2) * rng.random() * rng.standard_normal((views, 3))
    noise = np.tile(np.eye(4, dtype=np.float32), (views, 1, 1))
    if rng.random() < 0.5:
        noise[1:, :3, :3] = Rotation.from_rotvec(turn[1:]).as_matrix()
        noise[1:, :3, 3] = move[1:]
    return noise


def given(batch: dict) -> dict:
    """Returns Pi3X's extra entries for a `batch` that is already on the device.

    "conditions" is the network's input (None during validation). The other keys are for the loss.
    """
    depth = batch["depth"]
    known = {"in_metres": batch["in_metres"], "conditions": None}
    if "uses" not in batch:
        nothing = torch.zeros_like(depth, dtype=torch.bool)
        return known | {"with_depth": nothing, "with_pose": nothing[..., 0, 0]}
    masks = {name: np.array([use[name] for use in batch["uses"]]) for name in NAMES}
    given_depth, poses = batch["given_depth"], batch["poses"]
    rays = rays_of(batch["intrinsics"], *depth.shape[-2:])
    of_depth, of_poses = batch["units"].T
    known["conditions"] = prepare(
        masks, given_depth, rays, poses, of_depth, of_poses, batch["pose_noise"], True
    )
    known["with_depth"] = on_device(masks["depths"], depth)[..., None, None] & (given_depth > 0)
    return known | {"with_pose": on_device(masks["poses"], depth)}
