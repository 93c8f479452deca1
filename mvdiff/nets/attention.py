"""The attentions of the UNet. Tokens are (N, T, C), where the N rows of a batch are the views of
all objects in both domains: row = (domain * objects + object) * views + view.
"""

from collections import OrderedDict

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from .attend import attend
from .norms import GroupNorm, LayerNorm


class Attention(nn.Module):
    """Multi-head attention of x (N, T, C) to context (N, S, context_channels); None: to itself."""

    def __init__(
        self, channels: int, heads: int, context_channels: int | None = None, bias: bool = False
    ):
        super().__init__()
        self.heads = heads
        self.to_q = nn.Linear(channels, channels, bias)
        self.to_k = nn.Linear(context_channels or channels, channels, bias)
        self.to_v = nn.Linear(context_channels or channels, channels, bias)
        self.to_out = nn.Sequential(nn.Linear(channels, channels))

    def forward(self, x: Tensor, context: Tensor | None = None) -> Tensor:
        if context is None:
            context = x
        parts = self.to_q(x), self.to_k(context), self.to_v(context)
        # (N, T, C) -> (N, heads, T, C / heads)
        parts = [part.unflatten(-1, (self.heads, -1)).transpose(1, 2) for part in parts]
        return self.to_out(attend(parts[0], parts[1], parts[2]).transpose(1, 2).flatten(2))


class GEGLU(nn.Module):
    """Linear layer whose second half gates the first."""

    def __init__(self, channels: int, hidden: int):
        super().__init__()
        self.proj = nn.Linear(channels, 2 * hidden)

    def forward(self, x: Tensor) -> Tensor:
        value, gate = self.proj(x).chunk(2, dim=-1)
        return value * F.gelu(gate)


class TransformerBlock(nn.Module):
    """Attention over the views, over the two domains (mid), to the input picture, feed-forward, and
    perhaps once more over the domains (last). multiview_attention False: every view alone;
    sparse_mv_attention: every view to the first one and itself.
    """

    def __init__(
        self,
        channels: int,
        heads: int,
        context_channels: int,
        num_views: int = 6,
        multiview_attention: bool = True,
        sparse_mv_attention: bool = False,
        cd_attention_mid: bool = False,
        cd_attention_last: bool = False,
    ):
        super().__init__()
        self.num_views = num_views
        self.multiview = multiview_attention
        self.sparse = sparse_mv_attention
        self.norm1 = LayerNorm(channels)
        self.attn1 = Attention(channels, heads)
        self.norm2 = LayerNorm(channels)
        self.attn2 = Attention(channels, heads, context_channels)
        self.norm3 = LayerNorm(channels)
        wide = 4 * channels  # published weights name the layers net.0 and net.2
        net = nn.Sequential(GEGLU(channels, wide), nn.Identity(), nn.Linear(wide, channels))
        self.ff = nn.Sequential(OrderedDict(net=net))
        self.attn_joint_mid = None
        self.attn_joint_last = None
        if cd_attention_mid:
            self.norm_joint_mid = LayerNorm(channels)
            self.attn_joint_mid = zero_output(Attention(channels, heads))
        if cd_attention_last:
            self.norm_joint_last = LayerNorm(channels)
            self.attn_joint_last = zero_output(Attention(channels, heads))

    def forward(self, x: Tensor, context: Tensor) -> Tensor:
        """context (N, S, context_channels): tokens of the input picture."""
        x = x + self.over_views(self.norm1(x))
        if self.attn_joint_mid is not None:
            x = x + over_domains(self.attn_joint_mid, self.norm_joint_mid(x))
        # One token gives the same to all that ask: then one query is enough.
        queries = x[:, :1] if context.shape[1] == 1 else x
        x = x + self.attn2(self.norm2(queries), context)
        x = x + self.ff(self.norm3(x))
        if self.attn_joint_last is not None:
            x = x + over_domains(self.attn_joint_last, self.norm_joint_last(x))
        return x

    def over_views(self, x: Tensor) -> Tensor:
        """Self-attention that joins the views of an object in one domain."""
        if not self.multiview:
            return self.attn1(x)
        objects = x.unflatten(0, (-1, self.num_views))  # (N / views, views, T, C)
        if self.sparse:
            first = objects[:, :1].expand_as(objects)
            return self.attn1(x, torch.cat((first, objects), 2).flatten(0, 1))
        return self.attn1(objects.flatten(1, 2)).view_as(x)


def over_domains(attention: Attention, x: Tensor) -> Tensor:
    """Self-attention that joins a view's tokens in both domains; each fills half of the rows."""
    first, second = x.chunk(2)
    out = attention(torch.cat((first, second), 1))
    return torch.cat(out.chunk(2, 1))


def zero_output(attention: Attention) -> Attention:
    """A new attention changes nothing at first, so that stage 2 starts where stage 1 ended."""
    nn.init.zeros_(attention.to_out[0].weight)
    nn.init.zeros_(attention.to_out[0].bias)
    return attention


class Transformer2D(nn.Module):
    """Transformer blocks over the pixels of a map (N, C, H, W), + the map. linear: the projections
    around them are linear layers on tokens, not 1x1 convolutions.
    """

    def __init__(
        self,
        channels: int,
        heads: int,
        context_channels: int,
        groups: int,
        depth: int = 1,
        linear: bool = False,
        **block_options,
    ):
        super().__init__()
        self.linear = linear
        self.norm = GroupNorm(groups, channels, eps=1e-6)
        self.proj_in = projection(channels, linear)
        block = lambda: TransformerBlock(channels, heads, context_channels, **block_options)
        self.transformer_blocks = nn.ModuleList(block() for _ in range(depth))
        self.proj_out = projection(channels, linear)

    def forward(self, x: Tensor, context: Tensor) -> Tensor:
        size = x.shape[2:]
        if self.linear:
            tokens = self.proj_in(to_tokens(self.norm(x)))
        else:
            tokens = to_tokens(self.proj_in(self.norm(x)))
        if tokens.is_cuda:  # or every block transposes them: an estimated 6 % of a step on an H100
            tokens = tokens.contiguous()
        for block in self.transformer_blocks:
            tokens = block(tokens, context)
        if self.linear:
            return x + to_map(self.proj_out(tokens), size)
        return x + self.proj_out(to_map(tokens, size))


def projection(channels: int, linear: bool) -> nn.Module:
    return nn.Linear(channels, channels) if linear else nn.Conv2d(channels, channels, 1)


def to_tokens(x: Tensor) -> Tensor:
    """(N, C, H, W) -> (N, H * W, C)."""
    return x.flatten(2).mT


def to_map(tokens: Tensor, size: tuple[int, int]) -> Tensor:
    """(N, H * W, C) -> (N, C, H, W)."""
    return tokens.mT.unflatten(2, size)
