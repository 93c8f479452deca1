"""Convolutional blocks of both the UNet and the autoencoder. Features are (N, C, H, W)."""

from collections import OrderedDict
from collections.abc import Callable

import torch.nn.functional as F
from torch import Tensor, nn

from .norms import GroupNorm


class Embedding(nn.Sequential):
    """Of the time step's sinusoids, or of the camera vector."""

    def __init__(self, in_channels: int, channels: int):
        first, second = nn.Linear(in_channels, channels), nn.Linear(channels, channels)
        super().__init__(OrderedDict(linear_1=first, act=nn.SiLU(), linear_2=second))


class ResnetBlock(nn.Module):
    """norm, silu, convolution, twice, + input; in the UNet with the time embedding in between."""

    def __init__(
        self,
        in_channels: int,
        out_channels: int,
        groups: int,
        eps: float,
        time_channels: int | None = None,
    ):
        super().__init__()
        self.norm1 = GroupNorm(groups, in_channels, eps)
        self.conv1 = nn.Conv2d(in_channels, out_channels, 3, padding=1)
        if time_channels is not None:
            self.time_emb_proj = nn.Linear(time_channels, out_channels)
        self.norm2 = GroupNorm(groups, out_channels, eps)
        self.conv2 = nn.Conv2d(out_channels, out_channels, 3, padding=1)
        self.conv_shortcut = None
        if in_channels != out_channels:
            self.conv_shortcut = nn.Conv2d(in_channels, out_channels, 1)

    def forward(self, x: Tensor, embedding: Tensor | None = None) -> Tensor:
        """embedding (N, time_channels), already through the silu that stands before its layer."""
        y = self.conv1(F.silu(self.norm1(x)))
        if embedding is not None:
            y = y + self.time_emb_proj(embedding)[:, :, None, None]
        y = self.conv2(F.silu(self.norm2(y)))
        if self.conv_shortcut is not None:
            x = self.conv_shortcut(x)
        return x + y


class MidBlock(nn.Module):
    """resnet, attention, resnet. attention(channels) makes the one in the middle."""

    def __init__(
        self,
        channels: int,
        groups: int,
        eps: float,
        attention: Callable[[int], nn.Module],
        time_channels: int | None = None,
    ):
        super().__init__()
        resnet = lambda: ResnetBlock(channels, channels, groups, eps, time_channels)
        self.resnets = nn.ModuleList([resnet(), resnet()])
        self.attentions = nn.ModuleList([attention(channels)])

    def forward(self, x: Tensor, embedding: Tensor | None = None, *context: Tensor) -> Tensor:
        x = self.resnets[0](x, embedding)
        x = self.attentions[0](x, *context)
        return self.resnets[1](x, embedding)


class Downsample(nn.Module):
    """Half the size. padding 0 (autoencoder): a row and a column of zeros below and right."""

    def __init__(self, channels: int, padding: int = 1):
        super().__init__()
        self.padding = padding
        self.conv = nn.Conv2d(channels, channels, 3, stride=2, padding=padding)

    def forward(self, x: Tensor) -> Tensor:
        if self.padding == 0:
            x = F.pad(x, (0, 1, 0, 1))
        return self.conv(x)


class Upsample(nn.Module):
    """Nearest neighbour to `size` (H, W), by default twice the size, then a convolution."""

    def __init__(self, channels: int):
        super().__init__()
        self.conv = nn.Conv2d(channels, channels, 3, padding=1)

    def forward(self, x: Tensor, size: tuple[int, int] | None = None) -> Tensor:
        doubled = (2 * x.shape[2], 2 * x.shape[3])
        if size is None:
            size = doubled
        if not x.is_cuda or list(size) != list(doubled):
            return self.conv(F.interpolate(x, size=size, mode="nearest"))
        # The same without autocast's float32 copy, and with a backward pass on all multiprocessors
        cells = x[:, :, :, None, :, None].expand(-1, -1, -1, 2, -1, 2)
        return self.conv(cells.flatten(4).flatten(2, 3))
