"""A tiny FoundationStereo, and inputs for it."""

import torch

from stereo.model import FoundationStereo

TINY = {"vit_size": None, "max_disp": 32, "hidden_dims": (32, 32, 32), "n_gru_layers": 2}
TINY |= {"volume_dim": 8, "cnn_dims": (16, 24, 32, 40), "cnn_depths": (1, 1, 2, 1)}


def tiny(**options) -> FoundationStereo:
    torch.manual_seed(0)
    return FoundationStereo(**{**TINY, **options})


def random(*shape: int, seed: int = 0) -> torch.Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def images(batch=2, height=32, width=64, shift=4) -> tuple[torch.Tensor, torch.Tensor]:
    """A random texture, and its view with one disparity everywhere."""
    left = 255 * random(batch, 3, height, width).sigmoid()
    return left, left.roll(-shift, -1)
