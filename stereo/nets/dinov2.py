"""DINOv2 vision transformer (Oquab et al., arXiv 2304.07193; registers: Darcet et al., 2309.16588).

Parameter names and shapes are those of the published weights,
dinov2_vit{s,b,l,g}14[_reg4]_pretrain.pth. The file stands byte-identical in `stereo/`, `moge/` and
`pi3/`; `python tests/project/test_copies.py --fix FILE` copies it.
"""

import math
import re
from collections import OrderedDict
from collections.abc import Sequence

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from .attend import attend

SIZES = {
    "vits": {"embed_dim": 384, "depth": 12, "num_heads": 6},
    "vitb": {"embed_dim": 768, "depth": 12, "num_heads": 12},
    "vitl": {"embed_dim": 1024, "depth": 24, "num_heads": 16},
    "vitg": {"embed_dim": 1536, "depth": 40, "num_heads": 24, "ffn_layer": "swiglufused"},
}
# How the position embedding is resized belongs to the variant and is stored in no checkpoint.
PLAIN = {"num_register_tokens": 0, "interpolate_offset": 0.1, "interpolate_antialias": False}
REGISTERS = {"num_register_tokens": 4, "interpolate_offset": 0.0, "interpolate_antialias": True}


class Attention(nn.Module):
    """Self-attention over all tokens."""

    def __init__(self, dim: int, num_heads: int):
        super().__init__()
        self.num_heads = num_heads
        self.qkv = nn.Linear(dim, 3 * dim)
        self.proj = nn.Linear(dim, dim)

    def forward(self, x: Tensor) -> Tensor:
        batch, tokens, dim = x.shape
        qkv = self.qkv(x).view(batch, tokens, 3, self.num_heads, dim // self.num_heads)
        q, k, v = qkv.unbind(2)  # transposing first would cost a copy in the backward pass
        x = attend(q.transpose(1, 2), k.transpose(1, 2), v.transpose(1, 2))
        return self.proj(x.transpose(1, 2).reshape(batch, tokens, dim))


class Mlp(nn.Sequential):
    """Two linear layers with a GELU between them."""

    def __init__(self, dim: int, hidden: int):
        first, second = nn.Linear(dim, hidden), nn.Linear(hidden, dim)
        super().__init__(OrderedDict(fc1=first, gelu=nn.GELU(), fc2=second))


class SwiGLU(nn.Module):
    """Gated variant with as many weights as an Mlp: two thirds of the width, in multiples of 8."""

    def __init__(self, dim: int, hidden: int):
        super().__init__()
        hidden = (int(hidden * 2 / 3) + 7) // 8 * 8
        self.w12 = nn.Linear(dim, 2 * hidden)
        self.w3 = nn.Linear(hidden, dim)

    def forward(self, x: Tensor) -> Tensor:
        gate, value = self.w12(x).chunk(2, dim=-1)
        return self.w3(F.silu(gate) * value)


class LayerScale(nn.Module):
    """A factor for each channel."""

    def __init__(self, dim: int):
        super().__init__()
        self.gamma = nn.Parameter(torch.ones(dim))

    def forward(self, x: Tensor) -> Tensor:
        return x * self.gamma


class Block(nn.Module):
    """Pre-norm transformer block.

    Under autocast the tokens stay float32: the factors of LayerScale are, and promote each branch.
    """

    def __init__(self, dim: int, num_heads: int, mlp_ratio: float, ffn_layer: str):
        super().__init__()
        hidden = int(mlp_ratio * dim)
        self.norm1 = nn.LayerNorm(dim, eps=1e-6)
        self.attn = Attention(dim, num_heads)
        self.ls1 = LayerScale(dim)
        self.norm2 = nn.LayerNorm(dim, eps=1e-6)
        self.mlp = Mlp(dim, hidden) if ffn_layer == "mlp" else SwiGLU(dim, hidden)
        self.ls2 = LayerScale(dim)

    def forward(self, x: Tensor) -> Tensor:
        x = x + self.ls1(self.attn(self.norm1(x)))
        return x + self.ls2(self.mlp(self.norm2(x)))


class DINOv2(nn.Module):
    """The encoder. Images are (B, 3, H, W), ImageNet-normalised, H and W multiples of `patch_size`.

    img_size: side of the training images, which `pos_embed` is for; for others it is interpolated.
    ffn_layer: mlp | swiglufused. checkpointing: recompute each block in the backward pass.
    trained_blocks: so many of the last blocks train, all else is frozen; None: nothing is frozen.
    """

    def __init__(
        self,
        img_size: int = 518,
        patch_size: int = 14,
        embed_dim: int = 384,
        depth: int = 12,
        num_heads: int = 6,
        mlp_ratio: float = 4.0,
        ffn_layer: str = "mlp",
        num_register_tokens: int = 0,
        interpolate_offset: float = 0.1,
        interpolate_antialias: bool = False,
        mask_token: bool = True,
        checkpointing: bool = False,
        trained_blocks: int | None = None,
    ):
        super().__init__()
        self.patch_size = patch_size
        self.embed_dim = embed_dim
        self.num_register_tokens = num_register_tokens
        self.interpolate_offset = interpolate_offset
        self.interpolate_antialias = interpolate_antialias
        self.checkpointing = checkpointing
        to_token = nn.Conv2d(3, embed_dim, patch_size, patch_size)
        self.patch_embed = nn.Sequential(OrderedDict(proj=to_token))
        self.cls_token = nn.Parameter(torch.empty(1, 1, embed_dim))
        self.pos_embed = nn.Parameter(torch.empty(1, 1 + (img_size // patch_size) ** 2, embed_dim))
        if num_register_tokens:
            self.register_tokens = nn.Parameter(torch.empty(1, num_register_tokens, embed_dim))
        if mask_token:  # only masked pre-training used it; official weights hold it
            self.mask_token = nn.Parameter(torch.zeros(1, embed_dim), requires_grad=False)
        self.blocks = nn.ModuleList()
        for _ in range(depth):
            self.blocks.append(Block(embed_dim, num_heads, mlp_ratio, ffn_layer))
        self.norm = nn.LayerNorm(embed_dim, eps=1e-6)
        if trained_blocks is not None:
            self.requires_grad_(False)
            self.blocks[depth - trained_blocks :].requires_grad_(True)

        nn.init.normal_(self.cls_token, std=1e-6)
        nn.init.trunc_normal_(self.pos_embed, std=0.02)
        if self.num_register_tokens:
            nn.init.normal_(self.register_tokens, std=1e-6)
        for module in self.modules():
            if isinstance(module, nn.Linear):
                nn.init.normal_(module.weight, std=0.02)  # DINOv2 truncates at 100 sigma
                nn.init.zeros_(module.bias)

    def interpolate_pos_embed(self, height: int, width: int) -> Tensor:
        """Position embedding (1, 1 + height * width, D) for a grid of patches: bicubic, in float32.
        Variants without registers resize to a grid that is larger by `interpolate_offset`.
        """
        side = math.isqrt(self.pos_embed.shape[1] - 1)
        if height == width == side:
            return self.pos_embed
        pos = self.pos_embed.float()
        grid = pos[:, 1:].unflatten(1, (side, side)).permute(0, 3, 1, 2)  # (1, D, side, side)
        if grid.is_cuda:
            # CUDA's kernel takes 5 ms on an H200, and its gradient is not deterministic. Resizing
            # unit vectors gives each axis' weights.
            units = torch.eye(side, device=grid.device)[None, ..., None]  # (1, side, side, 1)
            rows = self._bicubic(units, height, 2)[0, ..., 0]  # (side, height)
            columns = self._bicubic(units, width, 2)[0, ..., 0]
            with torch.autocast("cuda", enabled=False):
                grid = rows.T @ grid @ columns
        else:
            grid = self._bicubic(grid, height, width)
        return torch.cat([pos[:, :1], grid.flatten(2).mT], 1)

    def _bicubic(self, grid: Tensor, height: int, width: int) -> Tensor:
        size, scale = (height, width), None
        if offset := self.interpolate_offset:
            rows, columns = map(int, grid.shape[2:])
            size, scale = None, ((height + offset) / rows, (width + offset) / columns)
        return F.interpolate(grid, size, scale, "bicubic", antialias=self.interpolate_antialias)

    def prepare_tokens(self, x: Tensor) -> Tensor:
        """Images -> (B, 1 + registers + h * w, D): class token, registers, patches."""
        batch, _, height, width = x.shape
        patch = self.patch_size
        if height % patch or width % patch:
            raise ValueError(f"image size {height}x{width}: sides must be multiples of {patch}")
        x = x.to(self.cls_token.dtype)
        patches = self.patch_embed(x).flatten(2).mT  # (B, D, h, w) -> (B, h * w, D)
        x = torch.cat([self.cls_token.expand(batch, -1, -1), patches], 1)
        x = x + self.interpolate_pos_embed(height // patch, width // patch).to(x.dtype)
        if self.num_register_tokens:  # they have no position
            x = torch.cat([x[:, :1], self.register_tokens.expand(batch, -1, -1), x[:, 1:]], 1)
        return x

    def run_blocks(self, x: Tensor, wanted: Sequence[int]) -> list[Tensor]:
        """Outputs of the `wanted` blocks, in block order. Blocks after the last do not run."""
        outputs = []
        for i, block in enumerate(self.blocks[: max(wanted) + 1]):
            if self.checkpointing:
                x = checkpoint(block, x, use_reentrant=False, preserve_rng_state=False)
            else:
                x = block(x)
            if i in wanted:
                outputs.append(x)
        return outputs

    def forward_features(self, x: Tensor) -> dict[str, Tensor]:
        """Class token, registers and patches after the last norm, and all tokens before it."""
        tokens = self.run_blocks(self.prepare_tokens(x), [len(self.blocks) - 1])[0]
        normed = self.norm(tokens)
        first = 1 + self.num_register_tokens
        return {
            "x_norm_clstoken": normed[:, 0],
            "x_norm_regtokens": normed[:, 1:first],
            "x_norm_patchtokens": normed[:, first:],
            "x_prenorm": tokens,
        }

    def forward(self, x: Tensor) -> Tensor:
        """Images -> the normalised class token (B, D)."""
        return self.forward_features(x)["x_norm_clstoken"]

    def get_intermediate_layers(
        self,
        x: Tensor,
        n: int | Sequence[int] = 1,
        reshape: bool = False,
        return_class_token: bool = False,
        norm: bool = True,
    ) -> tuple:
        """Patch tokens after chosen blocks, in block order.

        n: the last n blocks, or the blocks' numbers from 0. reshape: (B, D, h, w) instead of (B, h
        * w, D). return_class_token: pairs (patches, class token). norm: through the last norm.
        """
        depth = len(self.blocks)
        wanted = list(range(depth - n, depth)) if isinstance(n, int) else sorted(n)
        if not wanted or len(set(wanted)) < len(wanted) or wanted[0] < 0 or wanted[-1] >= depth:
            raise ValueError(f"blocks {n}: indices must be unique and between 0 and {depth - 1}")
        height, width = x.shape[-2] // self.patch_size, x.shape[-1] // self.patch_size
        results = []
        for tokens in self.run_blocks(self.prepare_tokens(x), wanted):
            if norm:
                tokens = self.norm(tokens)
            patches = tokens[:, 1 + self.num_register_tokens :]
            if reshape:
                patches = patches.unflatten(1, (height, width)).permute(0, 3, 1, 2)
            results.append((patches, tokens[:, 0]) if return_class_token else patches)
        return tuple(results)


def dinov2(name: str, **options) -> DINOv2:
    """An encoder by its published name, such as dinov2_vitl14_reg, with random weights.

    options: arguments of `DINOv2` in place of the variant's.
    """
    match = re.fullmatch(r"dinov2_(vit[sblg])14(_reg)?", name)
    if not match:
        raise ValueError(f"no DINOv2 named {name!r}: expected dinov2_vit{{s,b,l,g}}14 or ..._reg")
    variant = REGISTERS if match[2] else PLAIN
    return DINOv2(**SIZES[match[1]] | variant | options)
