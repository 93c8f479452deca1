"""LPIPS (Zhang et al. 2018) on VGG-16, by the optional package `lpips`."""

import warnings
from collections.abc import Callable

import torch
from torch import Tensor

Distance = Callable[[Tensor, Tensor], Tensor]  # two batches (N, 3, H, W) in [0, 1] -> (N,)


def load_lpips(device: torch.device) -> Distance:
    """The distance. torchvision downloads VGG-16 once. ValueError without package or weights."""
    try:
        import lpips
    except ImportError:
        raise ValueError("LPIPS needs an optional package: pip install lpips") from None
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", UserWarning)  # it calls torchvision by old arguments
            network = lpips.LPIPS(net="vgg", verbose=False).to(device)
    except OSError as error:
        remedy = f"put torchvision's vgg16-397923af.pth into {torch.hub.get_dir()}/checkpoints"
        raise ValueError(f"LPIPS needs VGG-16, whose download failed ({error}): {remedy}") from None

    @torch.no_grad()
    def distance(images: Tensor, truth: Tensor) -> Tensor:
        return network(images.float(), truth.float(), normalize=True).flatten()

    return distance
