"""The one rule that chooses the kernel of attention.

On an H200, cuDNN's kernel is 1.2 to 1.8 times as fast as FlashAttention. But it first plans for
each new shape, for 65 ms, or 140 ms with gradients. So it pays only in long, large attentions.

PyTorch's switches for the kernels hold for all threads, so they are touched only on request, by
the environment variable TRAINERS3D_CUDNN_ATTENTION:

    1            on Hopper cards, cuDNN gets the attentions where it pays. Our scripts set this
    0 or unset   the program's own switches decide. Our scripts switch cuDNN's attention off

The file is identical in all folders that have it, see tests/project/test_copies.py.
"""

import os
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel

_OTHERS = [SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION, SDPBackend.MATH]


def attend(q: Tensor, k: Tensor, v: Tensor, **options: Any) -> Tensor:
    """Scaled dot-product attention of queries, keys and values (B, heads, L, head_dim).

    options: those of PyTorch's function. A mask must have a column for each key.
    """
    if not q.is_cuda:
        return F.scaled_dot_product_attention(q, k, v, **options)
    is_our_choice, has_cudnn = _switches(q.device.index)
    if is_our_choice and q.element_size() == 2 and suits_cudnn(q, k, v):
        with sdpa_kernel([SDPBackend.CUDNN_ATTENTION, *_OTHERS], set_priority=True):
            return F.scaled_dot_product_attention(q, k, v, **options)
    if is_our_choice and has_cudnn:
        with sdpa_kernel(_OTHERS):
            return F.scaled_dot_product_attention(q, k, v, **options)
    if has_cudnn and _needs_gradients(q, k, v) and not _is_safe_length(k.shape[2]):
        # Giving every key twice makes the length safe, and changes neither the result nor a switch
        k = torch.cat([k, k], 2)
        v = torch.cat([v, v], 2)
        if (mask := options.get("attn_mask")) is not None:
            options["attn_mask"] = torch.cat([mask, mask], -1)
    return F.scaled_dot_product_attention(q, k, v, **options)


def _switches(gpu: int) -> tuple[bool, bool]:
    """Whether we choose the kernel, and whether PyTorch could choose cuDNN's.

    A caller's `sdpa_kernel` without FlashAttention keeps the choice with the caller.
    """
    cuda = torch.backends.cuda
    asked = os.environ.get("TRAINERS3D_CUDNN_ATTENTION")
    is_ours = asked == "1" and torch.cuda.get_device_capability(gpu)[0] == 9
    return is_ours and cuda.flash_sdp_enabled(), cuda.cudnn_sdp_enabled()


# As torch.compiler.assume_constant_result does, which takes a second to import the compiler
vars(_switches)["_dynamo_marked_constant"] = True


def suits_cudnn(q: Tensor, k: Tensor, v: Tensor) -> bool:
    """Whether cuDNN's kernel is right for these tensors, and repays its plan."""
    if torch.are_deterministic_algorithms_enabled():
        return False
    keys = k.shape[2]
    pairs = q.shape[0] * q.shape[1] * q.shape[2] * keys
    # With & in place of `and`, torch.compile makes one graph for all shapes that fail
    if _needs_gradients(q, k, v):  # in training, shapes come again
        return (keys >= 2048) & (pairs >= 2**28) & _is_safe_length(keys)
    return (keys >= 2048) & (pairs >= 2**30)


def _needs_gradients(q: Tensor, k: Tensor, v: Tensor) -> bool:
    return q.requires_grad or k.requires_grad or v.requires_grad


def _is_safe_length(keys: int) -> bool:
    """At other lengths, cuDNN's gradients are NaN if all logits of a query are very negative."""
    return keys % 128 != 64
