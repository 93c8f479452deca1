"""Norms that keep 16-bit features in 16 bits on a GPU. Their kernels still sum in float32.

CUDA's autocast would copy the input to float32, and the next layer would copy the result back.
Those copies take an estimated eighth of a training step on an H100.
"""

import torch
import torch.nn.functional as F
from torch import Tensor, nn


class GroupNorm(nn.GroupNorm):
    def forward(self, input: Tensor) -> Tensor:
        if _is_promoted(input) and self.affine:
            weight, bias = self.weight.to(input.dtype), self.bias.to(input.dtype)
            with torch.autocast("cuda", enabled=False):
                return F.group_norm(input, self.num_groups, weight, bias, self.eps)
        return F.group_norm(input, self.num_groups, self.weight, self.bias, self.eps)


class LayerNorm(nn.LayerNorm):
    def forward(self, input: Tensor) -> Tensor:
        if _is_promoted(input) and self.bias is not None:
            weight, bias = self.weight.to(input.dtype), self.bias.to(input.dtype)
            with torch.autocast("cuda", enabled=False):
                return F.layer_norm(input, self.normalized_shape, weight, bias, self.eps)
        return F.layer_norm(input, self.normalized_shape, self.weight, self.bias, self.eps)


def _is_promoted(x: Tensor) -> bool:
    """Whether autocast would copy x to float32 for a norm."""
    return x.is_cuda and x.element_size() == 2 and torch.is_autocast_enabled("cuda")
