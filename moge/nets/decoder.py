"""Convolutional decoders: from the encoder's patches to maps in the size of the image."""

from collections.abc import Iterable
from functools import partial
from itertools import pairwise

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from .geometry import view_plane_uv
from .group_norm import GroupNorm

ACTIVATIONS = {"relu": nn.ReLU, "silu": nn.SiLU, "elu": nn.ELU}
ACTIVATIONS["leaky_relu"] = partial(nn.LeakyReLU, 0.2)


def conv(inputs: int, outputs: int, size: int = 3) -> nn.Conv2d:
    if size == 1:  # padding by nothing would still copy the map
        return nn.Conv2d(inputs, outputs, 1)
    return BorderConv(inputs, outputs, size, padding=size // 2, padding_mode="replicate")


class BorderConv(nn.Conv2d):
    """A convolution with replication padding that keeps a GPU's maps channels-last."""

    def forward(self, input: Tensor) -> Tensor:
        if self.padding_mode != "replicate":
            return self._conv_forward(input, self.weight, self.bias)
        x = _repeat_border(input, self.padding[0], self.padding[1])
        return F.conv2d(x, self.weight, self.bias, self.stride, 0, self.dilation, self.groups)


def _is_channels_last_on_gpu(x: Tensor) -> bool:
    """CUDA's padding and pixel shuffle would return such maps channels-first, and cuDNN would
    transpose them again: an estimated 6 % of a step of MoGe-2. This padding takes 8 % on an H200.
    """
    return x.is_cuda and x.ndim == 4 and x.stride(1) == 1


def _repeat_border(x: Tensor, rows: int, columns: int) -> Tensor:
    """Replication padding of maps (B, C, h, w), in their own layout."""
    if not _is_channels_last_on_gpu(x):
        return F.pad(x, [columns, columns, rows, rows], mode="replicate")
    volume = x.movedim(1, -1).unsqueeze(1)  # (B, 1, h, w, C)
    volume = F.pad(volume, [0, 0, columns, columns, rows, rows], mode="replicate")
    return volume.squeeze(1).movedim(-1, 1)


def _pixel_shuffle(x: Tensor) -> Tensor:
    """(B, 4 C, h, w) -> (B, C, 2 h, 2 w), in the same layout."""
    if not _is_channels_last_on_gpu(x):
        return F.pixel_shuffle(x, 2)
    batch, channels, height, width = x.shape
    cells = x.movedim(1, -1).unflatten(3, (-1, 2, 2))  # (B, h, w, C, 2, 2)
    pixels = cells.permute(0, 1, 4, 2, 5, 3).reshape(batch, 2 * height, 2 * width, channels // 4)
    return pixels.movedim(-1, 1)


def norm(kind: str, width: int) -> nn.Module:
    if kind == "group_norm":
        return GroupNorm(width // 32, width)
    if kind == "layer_norm":
        return GroupNorm(1, width)
    if kind == "instance_norm":
        return nn.InstanceNorm2d(width)
    if kind == "none":
        return nn.Identity()
    raise ValueError(f"unknown norm {kind!r}: group_norm, layer_norm, instance_norm or none")


class ResidualBlock(nn.Module):
    """Two convolutions, each after a norm and an activation."""

    def __init__(
        self,
        width: int,
        hidden: int,
        in_norm: str = "layer_norm",
        hidden_norm: str = "group_norm",
        activation: str = "relu",
    ):
        super().__init__()
        if hidden_norm == "group_norm" and hidden % 32:
            raise ValueError(f"group_norm needs widths that are multiples of 32, not {hidden}")
        self.layers = nn.Sequential(
            norm(in_norm, width),
            ACTIVATIONS[activation](),
            conv(width, hidden),
            norm(hidden_norm, hidden),
            ACTIVATIONS[activation](),
            conv(hidden, width),
        )

    def forward(self, x: Tensor) -> Tensor:
        return x + self.layers(x)


class EnlargingConv(nn.Conv2d):
    """Bilinear doubling and then `conv`. Both are linear, so they are one convolution of the small
    map, with outputs for each of the 2 x 2 new pixels. The doubled input is never made, which saves
    a fifth of the memory of a step of MoGe-2 with ViT-S.
    """

    def __init__(self, inputs: int, outputs: int):
        super().__init__(inputs, outputs, 3)
        # Four new pixels in a row as mixes of three old ones. An output reads three of the four.
        mixes = torch.tensor([[3, 1, 0], [1, 3, 0], [0, 3, 1], [0, 1, 3]]) / 4
        self.register_buffer("mixes", torch.stack([mixes[:3], mixes[1:]]), persistent=False)

    def forward(self, x: Tensor) -> Tensor:
        # k, l: taps on the new pixels; a, b: on the old ones; p, q: which of the 2 x 2 outputs
        with torch.autocast(x.device.type, enabled=False):
            weight = torch.einsum("oikl, pka, qlb -> opqiab", self.weight, self.mixes, self.mixes)
        x = _repeat_border(x, 1, 1)
        x = F.conv2d(x, weight.flatten(0, 2), self.bias[:, None].expand(-1, 4).flatten())
        return _pixel_shuffle(x)


def resampler(kind: str, inputs: int, outputs: int) -> nn.Sequential:
    """Layers that double the size (the last three kinds: halve it) and change the width."""
    if kind == "conv_transpose":
        up = nn.ConvTranspose2d(inputs, outputs, 2, stride=2)
        with torch.no_grad():  # begins with four equal taps: no checkerboard
            up.weight.copy_(up.weight[:, :, :1, :1].expand_as(up.weight))
        return nn.Sequential(up, conv(outputs, outputs))
    if kind == "bilinear":  # published weights name the convolution `1`
        return nn.Sequential(nn.Identity(), EnlargingConv(inputs, outputs))
    if kind == "nearest":
        return nn.Sequential(nn.Upsample(scale_factor=2, mode=kind), conv(inputs, outputs))
    if kind == "pixel_shuffle":
        wide = conv(inputs, 4 * outputs)
        with torch.no_grad():
            wide.weight.copy_(wide.weight[::4].repeat_interleave(4, 0))
            wide.bias.copy_(wide.bias[::4].repeat_interleave(4, 0))
        return nn.Sequential(wide, nn.PixelShuffle(2), conv(outputs, outputs))
    if kind == "pixel_unshuffle":
        return nn.Sequential(nn.PixelUnshuffle(2), conv(4 * inputs, outputs))
    if kind == "avg_pool":
        return nn.Sequential(conv(inputs, outputs), nn.AvgPool2d(2))
    if kind == "max_pool":
        return nn.Sequential(conv(inputs, outputs), nn.MaxPool2d(2))
    known = "conv_transpose, bilinear, nearest, pixel_(un)shuffle, avg_pool or max_pool"
    raise ValueError(f"unknown resampler {kind!r}: {known}")


def run(module: nn.Module, x: Tensor, recompute: bool) -> Tensor:
    """module(x). With `recompute` nothing inside it is kept: the backward pass runs it again."""
    if recompute and torch.is_grad_enabled():
        return checkpoint(module, x, use_reentrant=False, preserve_rng_state=False)
    return module(x)


def uv_planes(like: Tensor, size: tuple[int, int], aspect: float) -> Tensor:
    """View-plane coordinates (B, 2, h, w) for each image of a batch, of its dtype and device."""
    uv = view_plane_uv(size[1], size[0], aspect, like.device).to(like.dtype)
    return uv.permute(2, 0, 1).expand(like.shape[0], -1, -1, -1)


class HeadV1(nn.Module):
    """Decoder of version 1: sum of projected layers, enlarged in steps, made points and a mask."""

    def __init__(
        self,
        num_layers: int,
        dim_in: int,
        dim_proj: int,
        dim_upsample: list[int],
        dim_times_res_block_hidden: int,
        num_res_blocks: int,
        res_block_norm: str,
        last_res_blocks: int,
        last_conv_channels: int,
        last_conv_size: int,
        checkpointing: bool,
    ):
        super().__init__()
        self.checkpointing = checkpointing
        self.projects = nn.ModuleList([nn.Conv2d(dim_in, dim_proj, 1) for _ in range(num_layers)])

        def residual_blocks(count: int, width: int) -> list[nn.Module]:
            hidden = dim_times_res_block_hidden * width
            return [ResidualBlock(width, hidden, hidden_norm=res_block_norm) for _ in range(count)]

        self.upsample_blocks = nn.ModuleList()
        for inputs, outputs in pairwise([dim_proj, *dim_upsample]):
            up = resampler("conv_transpose", inputs + 2, outputs)
            blocks = residual_blocks(num_res_blocks, outputs)
            self.upsample_blocks.append(nn.Sequential(up, *blocks))

        self.output_block = nn.ModuleList()
        width = last_conv_channels
        for channels in (3, 1):
            last = conv(width, channels, last_conv_size)
            first = conv(dim_upsample[-1] + 2, width)
            blocks = residual_blocks(last_res_blocks, width)
            self.output_block.append(nn.Sequential(first, *blocks, nn.ReLU(), last))

    def forward(self, features: list[Tensor], size: tuple[int, int]) -> list[Tensor]:
        """Layers (B, D, h, w) -> points (B, 3, H, W) and mask (B, 1, H, W), raw; size: (H, W)."""
        aspect = size[1] / size[0]
        x = 0
        for project, layer in zip(self.projects, features, strict=True):
            x = x + project(layer)
        for block in self.upsample_blocks:
            x = torch.cat([x, uv_planes(x, x.shape[-2:], aspect)], 1)
            for layer in block:
                x = run(layer, x, self.checkpointing)
        x = F.interpolate(x, size, mode="bilinear")
        x = torch.cat([x, uv_planes(x, size, aspect)], 1)
        return [run(block, x, self.checkpointing) for block in self.output_block]


class ConvStack(nn.Module):
    """Decoder of version 2: a map goes from the coarsest level to the finest. At each one an input
    is added to it, residual blocks follow, and an output is read.

    The arguments have an entry for each level, the resamplers one less; a single value holds for
    all. dim_in, dim_out: None where the input or output has the level's own width.
    """

    def __init__(
        self,
        dim_in: list[int | None],
        dim_res_blocks: list[int],
        dim_out: list[int | None] | int | None,
        resamplers: list[str] | str,
        dim_times_res_block_hidden: list[int] | int = 1,
        num_res_blocks: list[int] | int = 1,
        res_block_in_norm: list[str] | str = "layer_norm",
        res_block_hidden_norm: list[str] | str = "group_norm",
        activation: str = "relu",
        checkpointing: bool = False,
    ):
        super().__init__()
        self.checkpointing = checkpointing
        levels = len(dim_res_blocks)
        dim_in = for_each_level(dim_in, levels)
        dim_out = for_each_level(dim_out, levels)
        factors = for_each_level(dim_times_res_block_hidden, levels)
        counts = for_each_level(num_res_blocks, levels)
        in_norms = for_each_level(res_block_in_norm, levels)
        hidden_norms = for_each_level(res_block_hidden_norm, levels)

        self.input_blocks = nn.ModuleList()
        self.resamplers = nn.ModuleList()  # second: optimizers number the parameters in this order
        self.res_blocks = nn.ModuleList()
        self.output_blocks = nn.ModuleList()
        for i, width in enumerate(dim_res_blocks):
            options = (width, factors[i] * width, in_norms[i], hidden_norms[i], activation)
            blocks = [ResidualBlock(*options) for _ in range(counts[i])]
            self.input_blocks.append(project(dim_in[i], width))
            self.res_blocks.append(nn.Sequential(*blocks))
            self.output_blocks.append(project(width, dim_out[i]))
        kinds = for_each_level(resamplers, levels - 1)
        for kind, (inputs, outputs) in zip(kinds, pairwise(dim_res_blocks), strict=True):
            self.resamplers.append(resampler(kind, inputs, outputs))

    def forward(self, pyramid: list[Tensor]) -> list[Tensor]:
        """One map (B, C, h, w) for each level -> the same of the outputs."""
        x = 0
        outputs = []
        for i, level in enumerate(pyramid):
            x = x + self.input_blocks[i](level)
            for block in self.res_blocks[i]:
                x = run(block, x, self.checkpointing)
            outputs.append(self.output_blocks[i](x))
            if i < len(self.resamplers):
                x = run(self.resamplers[i], x, self.checkpointing)
        return outputs


def for_each_level(value, levels: int) -> list:
    """An argument as a list with an entry for each level."""
    is_single = isinstance(value, str) or not isinstance(value, Iterable)
    return [value] * levels if is_single else list(value)


def project(inputs: int | None, outputs: int | None) -> nn.Module:
    """A 1x1 convolution, or nothing where one of the widths is None."""
    if inputs is None or outputs is None:
        return nn.Identity()
    return nn.Conv2d(inputs, outputs, 1)
