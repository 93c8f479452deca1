"""Cache of frozen-encoder features, for images that are seen repeatedly.

The file stands byte-identical in `moge/` and `pi3/`, see tests/project/test_copies.py.
"""

import hashlib
from collections.abc import Callable

import torch
from torch import Tensor

Layers = tuple[tuple[Tensor, Tensor], ...]  # (patch tokens, class token) for each layer in use
LIMIT = 4 * 2**30  # bytes


class FeatureStore:
    """Caches each image's features on the CPU in float16, keyed by a hash of its pixels.

    Once the cache holds `limit` bytes, new images are recomputed every time. Nothing is evicted,
    because old images would then be dropped before they are needed again.
    """

    def __init__(self, limit: int = LIMIT) -> None:
        self.limit = limit
        self.size = 0
        self.layers: dict[bytes, list[tuple[Tensor, Tensor]]] = {}

    @torch.no_grad()
    def find(self, images: Tensor, compute: Callable[[Tensor], Layers]) -> Layers:
        """Returns the features of `images` (B, 3, H, W). Calls `compute` only on uncached ones."""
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
