"""LPIPS (Zhang et al. 2018) on VGG-16, by the optional package `lpips`."""

import hashlib
import warnings
from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from common.weights import read_tensors

Distance = Callable[[Tensor, Tensor], Tensor]  # two batches (N, 3, H, W) in [0, 1] -> (N,)

# PyTorch 2.16 cannot safely load the format of the package's linear weights. If the file has this
# hash, the weights are read from its raw bytes. _LAYERS holds (byte offset, count) for each layer
_SHA256 = "a78928a0af1e5f0fcb1f3b9e8f8c3a2a5a3de244d830ad5c1feddc79b8432868"
_LAYERS = ((6001, 64), (5481, 128), (6265, 256), (3425, 512), (1369, 512))
_VGG = "vgg16-397923af.pth"


def load_lpips(device: torch.device) -> Distance:
    """Returns the LPIPS distance function. torchvision downloads VGG-16 on first use.

    Raises ValueError if the `lpips` package or the VGG-16 weights are unavailable.
    """
    try:
        import lpips
    except ImportError:
        raise ValueError("LPIPS needs an optional package: pip install lpips") from None
    cache = Path(torch.hub.get_dir()) / "checkpoints"
    remedy = f"put torchvision's {_VGG} into {cache}"
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", UserWarning)  # lpips uses old torchvision arguments
            network = lpips.LPIPS(net="vgg", pretrained=False, verbose=False).to(device)
    except OSError as error:
        raise ValueError(f"LPIPS needs VGG-16, whose download failed ({error}): {remedy}") from None
    file = Path(lpips.__file__).parent / "weights" / "v0.1" / "vgg.pth"
    network.load_state_dict(_linear_weights(file), strict=False)

    @torch.no_grad()
    def distance(images: Tensor, truth: Tensor) -> Tensor:
        return network(images.float(), truth.float(), normalize=True).flatten()

    return distance


def _linear_weights(file: Path) -> dict[str, Tensor]:
    content = file.read_bytes()
    if hashlib.sha256(content).hexdigest() != _SHA256:
        return read_tensors(file)[0]
    weights = {}
    for layer, (offset, count) in enumerate(_LAYERS):
        values = np.frombuffer(content, "<f4", count, offset).copy()
        weights[f"lin{layer}.model.1.weight"] = torch.from_numpy(values).view(1, count, 1, 1)
    return weights
