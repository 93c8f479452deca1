"""Caches of frozen-encoder features, for images that are seen repeatedly.

The file stands byte-identical in `moge/` and `pi3/`, see tests/project/test_copies.py.
"""

import hashlib
from collections.abc import Callable
from itertools import zip_longest
from typing import Any

import torch
from torch import Tensor, nn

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


class LastFeatures:
    """Keeps the features of one batch, for a teacher and a student with the same frozen encoder."""

    def __init__(self) -> None:
        self.images: Tensor | None = None
        self.layers: Any = None

    def find(self, images: Tensor, compute: Callable[[Tensor], Any]) -> Any:
        """Returns compute(images), which it calls only if the last images were different."""
        if self.images is None or images.requires_grad or not images.equal(self.images):
            self.images = images
            self.layers = compute(images)
        return self.layers


def is_same_encoder(student: nn.Module, teacher: nn.Module) -> bool:
    """Whether both have the same frozen weights, and the student has no hook and no dropout."""
    for own, other in zip_longest(student.parameters(), teacher.parameters()):
        if own is not other or own.requires_grad:
            return False
    for part in student.modules():
        if part._forward_hooks or part._forward_pre_hooks:
            return False
        if isinstance(part, nn.Dropout) and part.p:
            return False
    return True
