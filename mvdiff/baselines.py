"""What needs no diffusion model, to compare with: functions like those of `model.sampler`."""

import torch
from torch import Tensor

from .model import Frozen


def repeat_input(batch: dict) -> Tensor:
    """The input picture in every view."""
    picture = batch["condition"] / 2 + 0.5
    return picture[:, None, None].expand_as(batch["targets"])


def face_camera(batch: dict) -> Tensor:
    """As `repeat_input`, but all normals of a view face its camera. They have no silhouette."""
    normals = batch["rotation"][:, None, :, :, 2, None, None]  # (B, 1, V, 3, 1, 1)
    is_normal = batch["is_normal"][:, :, None, None, None, None]
    return torch.where(is_normal, normals / 2 + 0.5, repeat_input(batch))


def autoencode(frozen: Frozen, batch: dict) -> Tensor:
    """The ground truth through the autoencoder, which bounds what a model can reach."""
    targets = batch["targets"]
    latents = frozen.vae.encode(targets.flatten(0, 2))[0]
    return frozen.decode(latents.unflatten(0, targets.shape[:3]))
