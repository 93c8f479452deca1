"""Recurrent refinement: motion encoder, selective ConvGRUs on two or three scales, disparity head.

The selective unit is that of Wang et al., arXiv 2403.00486.
"""

from collections import OrderedDict

import torch
import torch.nn.functional as F
from torch import Tensor, nn


class MotionEncoder(nn.Module):
    """(disparity (B, 1, h, w), lookup (B, cost_dim, h, w)) -> (B, dim, h, w), disparity last."""

    def __init__(self, cost_dim: int, dim: int):
        super().__init__()
        self.convc1 = nn.Conv2d(cost_dim, 2 * dim, 1)
        self.convc2 = nn.Conv2d(2 * dim, 2 * dim, 3, padding=1)
        self.convd1 = nn.Conv2d(1, dim // 2, 7, padding=3)
        self.convd2 = nn.Conv2d(dim // 2, dim // 2, 3, padding=1)
        self.conv = nn.Conv2d(2 * dim + dim // 2, dim - 1, 3, padding=1)

    def forward(self, disparity: Tensor, cost: Tensor) -> Tensor:
        cost = F.relu(self.convc1(cost), inplace=True)
        cost = F.relu(self.convc2(cost), inplace=True)
        motion = F.relu(self.convd1(disparity), inplace=True)
        motion = F.relu(self.convd2(motion), inplace=True)
        both = F.relu(self.conv(torch.cat([cost, motion], 1)), inplace=True)
        return torch.cat([both, disparity.to(both.dtype)], 1)


class ConvGRU(nn.Module):
    """forward(state h, input x, both together hx) -> new state."""

    def __init__(self, dim: int, dim_in: int, kernel: int):
        super().__init__()
        self.convz = nn.Conv2d(dim + dim_in, dim, kernel, padding=kernel // 2)
        self.convr = nn.Conv2d(dim + dim_in, dim, kernel, padding=kernel // 2)
        self.convq = nn.Conv2d(dim + dim_in, dim, kernel, padding=kernel // 2)

    def forward(self, h: Tensor, x: Tensor, hx: Tensor) -> Tensor:
        z = self.convz(hx).sigmoid()
        r = self.convr(hx).sigmoid()
        q = self.convq(torch.cat([r * h, x], 1)).tanh()
        return torch.lerp(h, q, z)  # (1 - z) h + z q


class ConvInParts(nn.Conv2d):
    """A convolution of several maps, the first of which is the same in every iteration.

        known = conv(context)
        conv(others, known)         # equals a plain convolution of both

    For the widest unit that takes a CPU a third less time, the backward pass included.
    """

    def forward(self, x: Tensor, known: Tensor | None = None) -> Tensor:
        if x.shape[1] == self.in_channels:
            return super().forward(x)
        if known is None:
            weight = self.weight[:, : x.shape[1]]
            return F.conv2d(x, weight, padding=self.padding)
        weight = self.weight[:, -x.shape[1] :]
        return F.conv2d(x, weight, self.bias, padding=self.padding) + known


class SelectiveGRU(nn.Module):
    """Two GRUs, one that sees a pixel and one that sees its neighbours, mixed by `attention`."""

    def __init__(self, dim: int, dim_in: int):
        super().__init__()
        self.conv0 = nn.Sequential(ConvInParts(dim_in, dim_in, 3, padding=1), nn.ReLU(inplace=True))
        conv = nn.Conv2d(dim_in + dim, dim_in + dim, 3, padding=1)
        self.conv1 = nn.Sequential(conv, nn.ReLU(inplace=True))
        self.small_gru = ConvGRU(dim, dim_in, 1)
        self.large_gru = ConvGRU(dim, dim_in, 3)

    def forward(
        self, attention: Tensor, h: Tensor, *inputs: Tensor, known: Tensor | None = None
    ) -> Tensor:
        """attention (B, 1, h, w) in (0, 1); h (B, dim, h, w); inputs: dim_in channels in all, or
        those without the context where `known` is what `conv0[0]` makes of it.
        """
        conv, relu = self.conv0
        x = relu(conv(torch.cat(inputs, 1), known))
        hx = self.conv1(torch.cat([x, h], 1))
        small = self.small_gru(h, x, hx)
        large = self.large_gru(h, x, hx)
        return torch.lerp(large, small, attention)


class ConvNeXtBlock(nn.Module):
    """Depthwise 7x7 convolution, then an MLP over the channels with layer scale, without a norm."""

    def __init__(self, dim: int):
        super().__init__()
        self.dwconv = nn.Conv2d(dim, dim, 7, padding=3, groups=dim)
        self.pwconv1 = nn.Linear(dim, 4 * dim)
        self.pwconv2 = nn.Linear(4 * dim, dim)
        self.gamma = nn.Parameter(1e-6 * torch.ones(dim))

    def forward(self, x: Tensor) -> Tensor:
        y = self.dwconv(x).permute(0, 2, 3, 1)  # (B, C, h, w) -> (B, h, w, C)
        y = self.gamma * self.pwconv2(F.gelu(self.pwconv1(y)))
        return x + y.permute(0, 3, 1, 2)


def halve(x: Tensor) -> Tensor:
    if x.is_cuda:  # in PyTorch 2.4, the channels-last backward kernel mishandles `padding`
        return F.avg_pool2d(F.pad(x, (1, 1, 1, 1)), 3, stride=2)
    return F.avg_pool2d(x, 3, stride=2, padding=1)


def enlarge(x: Tensor, like: Tensor) -> Tensor:
    return F.interpolate(x, size=like.shape[-2:], mode="bilinear", align_corners=True)


class UpdateBlock(nn.Module):
    """One iteration, from the coarsest scale to the finest. Lists are ordered 1/4, 1/8, 1/16."""

    def __init__(self, cost_dim: int, dim: int, levels: int):
        super().__init__()
        self.levels = levels
        self.encoder = MotionEncoder(cost_dim, dim)
        self.gru04 = SelectiveGRU(dim, 3 * dim)
        self.gru08 = SelectiveGRU(dim, levels * dim)
        if levels == 3:
            self.gru16 = SelectiveGRU(dim, 2 * dim)
        head = nn.Sequential(
            nn.Conv2d(dim, dim, 3, padding=1),
            nn.ReLU(inplace=True),
            ConvNeXtBlock(dim),
            ConvNeXtBlock(dim),
            nn.Conv2d(dim, 1, 3, padding=1),
        )
        self.disp_head = nn.Sequential(OrderedDict(conv=head))
        self.mask = nn.Sequential(
            nn.Conv2d(dim, dim // 2, 3, padding=1),
            nn.ReLU(inplace=True),
            nn.Conv2d(dim // 2, dim // 4, 3, padding=1),
            nn.ReLU(inplace=True),
        )

    def convolve_context(self, context: list[Tensor]) -> list[Tensor]:
        """What the units need of the contexts (B, dim, h, w), the same in every iteration."""
        units = [self.gru04, self.gru08] + ([self.gru16] if self.levels == 3 else [])
        return [unit.conv0[0](x) for unit, x in zip(units, context, strict=True)]

    def forward(
        self,
        hidden: list[Tensor],
        context: list[Tensor],
        attention: list[Tensor],
        cost: Tensor,
        disparity: Tensor,
    ) -> tuple[list[Tensor], Tensor, Tensor]:
        """hidden: (B, dim, h, w) for each scale; context: `convolve_context` of them; attention:
        (B, 1, h, w) for each; cost: of the lookup at `disparity` (B, 1, h, w).

        Returns new hidden states, features for the upsampling (B, dim / 4, h, w), and the change of
        the disparity.
        """
        h4, h8, *coarser = hidden
        if self.levels == 3:
            coarser = [self.gru16(attention[2], *coarser, halve(h8), known=context[2])]
        enlarged = [enlarge(h16, h8) for h16 in coarser]
        h8 = self.gru08(attention[1], h8, halve(h4), *enlarged, known=context[1])
        motion = self.encoder(disparity, cost)
        h4 = self.gru04(attention[0], h4, motion, enlarge(h8, h4), known=context[0])
        return [h4, h8, *coarser], 0.25 * self.mask(h4), self.disp_head(h4)
