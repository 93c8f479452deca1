"""What a frozen encoder has found in images that come again.

The file stands byte-identical in `moge/` and `pi3/`, see tests/project/test_copies.py.
"""

import hashlib
from collections.abc import Callable

import torch
from torch import Tensor

Layers = tuple[tuple[Tensor, Tensor], ...]  # of each layer that is read: patches, class token
LIMIT = 4 * 2**30  # bytes


class FeatureStore:
    """Layers of images by their content, on the CPU in 16 bits. Those beyond `limit` bytes are
    computed each time: a store that forgot old images would soon have none of the next ones.
    """

    def __init__(self, limit: int = LIMIT) -> None:
        self.limit = limit
        self.size = 0
        self.layers: dict[bytes, list[tuple[Tensor, Tensor]]] = {}

    @torch.no_grad()
    def find(self, images: Tensor, compute: Callable[[Tensor], Layers]) -> Layers:
        """compute(images), but only of those images (B, 3, H, W) that are new."""
        keys = [hashlib.blake2b(image.tobytes()).digest() for image in images.float().cpu().numpy()]
        known = {key: self.layers[key] for key in keys if key in self.layers}
        new = [i for i, key in enumerate(keys) if key not in known]
        if new:
            found = compute(images[new])
            for n, i in enumerate(new):
                own = [(patches[n].half().cpu(), token[n].half().cpu()) for patches, token in found]
                known[keys[i]] = own
                if keys[i] not in self.layers and self.size < self.limit:
                    self.layers[keys[i]] = own
                    self.size += sum(part.nbytes for pair in own for part in pair)
        layers = []
        for images_of_layer in zip(*[known[key] for key in keys], strict=True):
            patches, tokens = map(torch.stack, zip(*images_of_layer, strict=True))
            layers.append((patches.to(images), tokens.to(images)))
        return tuple(layers)
