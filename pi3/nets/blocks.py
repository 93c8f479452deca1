"""Transformer blocks with rotary position embedding.

Attention within a view and attention over all views are the same block: only the shape of the input
differs, (views, tokens of one, C) or (1, tokens of all, C).
"""

from collections.abc import Callable

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from .attend import attend
from .dinov2 import LayerScale, Mlp
from .rope import Rope, rotate


class HeadNorm(nn.LayerNorm):
    """The norm of queries or keys. On a GPU it keeps them in 16 bits, without autocast's copies to
    float32 and back: an estimated 2 % of a step on an H100. The kernel still sums in float32.
    """

    def forward(self, input: Tensor) -> Tensor:
        shape = self.normalized_shape
        if input.is_cuda and input.element_size() == 2 and torch.is_autocast_enabled("cuda"):
            weight, bias = self.weight.to(input.dtype), self.bias.to(input.dtype)
            with torch.autocast("cuda", enabled=False):
                return F.layer_norm(input.contiguous(), shape, weight, bias, self.eps)
        return F.layer_norm(input, shape, self.weight, self.bias, self.eps)


class Attention(nn.Module):
    """Self-attention. qk_norm: normalise the queries and keys of each head."""

    def __init__(self, dim: int, num_heads: int, qk_norm: bool = False):
        super().__init__()
        self.num_heads = num_heads
        self.qkv = nn.Linear(dim, 3 * dim)
        self.q_norm: nn.Module = HeadNorm(dim // num_heads) if qk_norm else nn.Identity()
        self.k_norm: nn.Module = HeadNorm(dim // num_heads) if qk_norm else nn.Identity()
        self.proj = nn.Linear(dim, dim)

    def forward(self, x: Tensor, rope: Rope) -> Tensor:
        qkv = self.qkv(x).unflatten(-1, (3, self.num_heads, -1))
        q, k, v = qkv.unbind(2)  # each (B, L, heads, head_dim)
        q = self.q_norm(q).to(v.dtype)  # under autocast a plain LayerNorm returns float32
        k = self.k_norm(k).to(v.dtype)
        x = attend_heads(rotate(q, rope), rotate(k, rope), v)
        return self.proj(x)


class CrossAttention(nn.Module):
    """Attention of x (B, L, C) to a context (B, M, C)."""

    def __init__(self, dim: int, num_heads: int):
        super().__init__()
        self.num_heads = num_heads
        self.q_proj = nn.Linear(dim, dim)
        self.k_proj = nn.Linear(dim, dim)
        self.v_proj = nn.Linear(dim, dim)
        self.proj = nn.Linear(dim, dim)

    def forward(self, x: Tensor, context: Tensor, rope: Rope | None = None) -> Tensor:
        """rope: of the context; x has the first of its positions."""
        q = self.q_proj(x).unflatten(-1, (self.num_heads, -1))
        k = self.k_proj(context).unflatten(-1, (self.num_heads, -1))
        v = self.v_proj(context).unflatten(-1, (self.num_heads, -1))
        if rope is not None:
            q = rotate(q, tuple(table[: q.shape[1]] for table in rope))
            k = rotate(k, rope)
        return self.proj(attend_heads(q, k, v))


def attend_heads(q: Tensor, k: Tensor, v: Tensor) -> Tensor:
    """Queries (B, L, heads, head_dim), keys and values (B, M, heads, head_dim) -> (B, L, C)."""
    x = attend(q.transpose(1, 2), k.transpose(1, 2), v.transpose(1, 2))
    return x.transpose(1, 2).flatten(2)


class Block(nn.Module):
    """Pre-norm block of the heads."""

    def __init__(self, dim: int, num_heads: int, qk_norm: bool = False):
        super().__init__()
        self.norm1 = nn.LayerNorm(dim, eps=1e-6)
        self.attn = Attention(dim, num_heads, qk_norm)
        self.norm2 = nn.LayerNorm(dim, eps=1e-6)
        self.mlp = Mlp(dim, 4 * dim)

    def forward(self, x: Tensor, rope: Rope) -> Tensor:
        x = x + self.attn(self.norm1(x), rope)
        return x + self.mlp(self.norm2(x))


class DecoderBlock(Block):
    """Pre-norm block of the decoder: normalised queries and keys, and branches that start small."""

    def __init__(self, dim: int, num_heads: int):
        super().__init__(dim, num_heads, qk_norm=True)
        self.ls1 = LayerScale(dim)
        self.ls2 = LayerScale(dim)
        nn.init.constant_(self.ls1.gamma, 0.01)
        nn.init.constant_(self.ls2.gamma, 0.01)

    def forward(self, x: Tensor, rope: Rope) -> Tensor:
        x = x + self.ls1(self.attn(self.norm1(x), rope))
        return x + self.ls2(self.mlp(self.norm2(x)))


class CrossBlock(nn.Module):
    """Self-attention, which may be left out, attention to a context, and an MLP."""

    def __init__(self, dim: int, num_heads: int, self_attention: bool = True):
        super().__init__()
        self.self_attention = self_attention
        if self_attention:
            self.norm1 = nn.LayerNorm(dim, eps=1e-6)
            self.attn = Attention(dim, num_heads)
        self.norm2 = nn.LayerNorm(dim, eps=1e-6)
        self.norm_y = nn.LayerNorm(dim, eps=1e-6)
        self.cross_attn = CrossAttention(dim, num_heads)
        self.norm3 = nn.LayerNorm(dim, eps=1e-6)
        self.mlp = Mlp(dim, 4 * dim)

    def forward(self, x: Tensor, context: Tensor, rope: Rope | None = None) -> Tensor:
        if self.self_attention:
            x = x + self.attn(self.norm1(x), rope)
        x = x + self.cross_attn(self.norm2(x), self.norm_y(context), rope)
        return x + self.mlp(self.norm3(x))


def run_block(block: Callable, *inputs, recompute: bool):
    """block(*inputs), whose activations are kept for the backward pass or computed again there."""
    if recompute:
        return checkpoint(block, *inputs, use_reentrant=False, preserve_rng_state=False)
    return block(*inputs)
