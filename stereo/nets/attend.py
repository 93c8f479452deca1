"""The one rule that chooses the kernel of attention.

On an H200, cuDNN's kernel is 1.2 to 1.8 times as fast as FlashAttention. But it first plans for
each new shape, for 65 ms, or 140 ms with gradients. So it gets only long, large attentions.

The file is identical in all folders that have it, see tests/project/test_copies.py.
"""

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel

_OTHERS = [SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION, SDPBackend.MATH]


def attend(q: Tensor, k: Tensor, v: Tensor) -> Tensor:
    """Scaled dot-product attention of queries, keys and values (B, heads, L, head_dim)."""
    if _is_our_choice(q):
        first = [SDPBackend.CUDNN_ATTENTION] if suits_cudnn(q, k, v) else []
        with sdpa_kernel(first + _OTHERS, set_priority=True):
            return F.scaled_dot_product_attention(q, k, v)
    return F.scaled_dot_product_attention(q, k, v)


def _is_our_choice(q: Tensor) -> bool:
    """In 16 bits on Hopper, unless the caller's `sdpa_kernel` has turned FlashAttention off."""
    return q.is_cuda and q.element_size() == 2 and _has_flash_on_hopper(q.device.index)


def _has_flash_on_hopper(gpu: int) -> bool:
    return torch.cuda.get_device_capability(gpu)[0] == 9 and torch.backends.cuda.flash_sdp_enabled()


# As torch.compiler.assume_constant_result does, which takes a second to import the compiler
vars(_has_flash_on_hopper)["_dynamo_marked_constant"] = True


def suits_cudnn(q: Tensor, k: Tensor, v: Tensor) -> bool:
    """Whether cuDNN's kernel is right for these tensors, and repays its plan."""
    if torch.are_deterministic_algorithms_enabled():
        return False
    keys = k.shape[2]
    pairs = q.shape[0] * q.shape[1] * q.shape[2] * keys
    # With & in place of `and`, torch.compile makes one graph for all shapes that fail
    if q.requires_grad or k.requires_grad or v.requires_grad:  # in training, shapes come again
        # At 64 keys modulo 128, its gradients are NaN if all logits of a query are very negative
        return (keys >= 2048) & (pairs >= 2**28) & (keys % 128 != 64)
    return (keys >= 2048) & (pairs >= 2**30)
