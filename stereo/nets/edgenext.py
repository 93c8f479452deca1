"""EdgeNeXt (Maaz et al., arXiv 2206.10589), the convolutional half of the feature extractor.

Parameter names are those of the published stereo weights, and of the ImageNet weights of
EdgeNeXt-small, "usi_in1k", without their `head.*`.
"""

import math
from collections import OrderedDict

import torch
import torch.nn.functional as F
from torch import Tensor, nn

KERNELS = (3, 5, 7, 9)  # of the depthwise convolutions, by stage
SCALES = (1, 2, 3, 4)  # channel groups of the last block of a stage; 1: it is like the others


class LayerNorm2d(nn.LayerNorm):
    """LayerNorm over the channels of (B, C, H, W)."""

    def __init__(self, dim: int):
        super().__init__(dim, eps=1e-6)

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x.permute(0, 2, 3, 1)).permute(0, 3, 1, 2)


class Mlp(nn.Sequential):
    def __init__(self, dim: int):
        first, second = nn.Linear(dim, 4 * dim), nn.Linear(4 * dim, dim)
        super().__init__(OrderedDict(fc1=first, act=nn.GELU(), fc2=second))


class ConvEncoder(nn.Module):
    """Depthwise convolution, then an MLP over the channels with layer scale, around a shortcut."""

    def __init__(self, dim: int, kernel: int):
        super().__init__()
        self.conv_dw = nn.Conv2d(dim, dim, kernel, padding=kernel // 2, groups=dim)
        self.norm = nn.LayerNorm(dim, eps=1e-6)
        self.mlp = Mlp(dim)
        self.gamma = nn.Parameter(1e-6 * torch.ones(dim))

    def forward(self, x: Tensor) -> Tensor:
        y = self.conv_dw(x).permute(0, 2, 3, 1)  # (B, C, H, W) -> (B, H, W, C)
        y = self.gamma * self.mlp(self.norm(y))
        return x + y.permute(0, 3, 1, 2)


class PositionalEncoding(nn.Module):
    """The place in the image, as (1, dim, H, W)."""

    def __init__(self, dim: int):
        super().__init__()
        self.token_projection = nn.Conv2d(64, dim, 1)

    def forward(self, x: Tensor) -> Tensor:
        height, width = x.shape[-2:]
        rows = self.encode(height, x.device)[:, :, None].expand(-1, -1, width)
        columns = self.encode(width, x.device)[:, None, :].expand(-1, height, -1)
        return self.token_projection(torch.cat([rows, columns])[None].to(x.dtype))

    def encode(self, size: int, device: torch.device) -> Tensor:
        """(32, size) float32: sines and cosines of 16 wavelengths, by turns."""
        wavelength = 10000 ** (torch.arange(16, device=device) / 16)
        place = torch.arange(1, size + 1, device=device) / (size + 1e-6) * (2 * math.pi)
        angle = place / wavelength[:, None]
        return torch.stack([angle.sin(), angle.cos()], 1).flatten(0, 1)


class CrossCovarianceAttention(nn.Module):
    """Attention among the channels of each head, instead of among the tokens (B, N, C)."""

    def __init__(self, dim: int, num_heads: int = 8):
        super().__init__()
        self.num_heads = num_heads
        self.temperature = nn.Parameter(torch.ones(num_heads, 1, 1))
        self.qkv = nn.Linear(dim, 3 * dim)
        self.proj = nn.Linear(dim, dim)

    def forward(self, x: Tensor) -> Tensor:
        qkv = self.qkv(x).unflatten(-1, (3, self.num_heads, -1))
        q, k, v = qkv.permute(2, 0, 3, 4, 1)  # each (B, heads, C / heads, N)
        q = F.normalize(q, dim=-1)
        k = F.normalize(k, dim=-1)
        attention = (q @ k.mT * self.temperature).softmax(-1)
        x = (attention @ v).flatten(1, 2).mT
        return self.proj(x)


class SplitTransposeEncoder(nn.Module):
    """Groups of channels that see farther and farther, attention among channels, and an MLP."""

    def __init__(self, dim: int, scales: int, positional: bool):
        super().__init__()
        self.width = math.ceil(dim / scales)
        width = self.width
        convs = (nn.Conv2d(width, width, 3, padding=1, groups=width) for _ in range(scales - 1))
        self.convs = nn.ModuleList(convs)
        self.pos_embd = PositionalEncoding(dim) if positional else None
        self.norm_xca = nn.LayerNorm(dim, eps=1e-6)
        self.gamma_xca = nn.Parameter(1e-6 * torch.ones(dim))
        self.xca = CrossCovarianceAttention(dim)
        self.norm = nn.LayerNorm(dim, eps=1e-6)
        self.mlp = Mlp(dim)
        self.gamma = nn.Parameter(1e-6 * torch.ones(dim))

    def forward(self, x: Tensor) -> Tensor:
        *groups, last = x.split(self.width, 1)
        mixed = []
        for group, conv in zip(groups, self.convs, strict=True):
            if mixed:
                group = group + mixed[-1]
            mixed.append(conv(group))
        y = torch.cat([*mixed, last], 1)
        if self.pos_embd is not None:
            y = y + self.pos_embd(y)
        t = y.flatten(2).mT  # (B, C, H, W) -> (B, H * W, C)
        t = t + self.gamma_xca * self.xca(self.norm_xca(t))
        t = self.gamma * self.mlp(self.norm(t))
        return x + t.mT.view_as(x)


class Stage(nn.Module):
    """Halve the size, but for the first stage, and run `depth` blocks."""

    def __init__(self, index: int, dim_in: int, dim: int, depth: int):
        super().__init__()
        self.downsample = nn.Identity()
        if index > 0:
            conv = nn.Conv2d(dim_in, dim, 2, stride=2)
            self.downsample = nn.Sequential(LayerNorm2d(dim_in), conv)
        self.blocks = nn.Sequential(*(ConvEncoder(dim, KERNELS[index]) for _ in range(depth)))
        if SCALES[index] > 1:
            self.blocks[-1] = SplitTransposeEncoder(dim, SCALES[index], positional=index == 1)

    def forward(self, x: Tensor) -> Tensor:
        return self.blocks(self.downsample(x))
