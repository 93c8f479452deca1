"""SegFormer-B0 (Xie et al., arXiv 2105.15203) for ADE20K: tells which pixels are sky.

Names are those of the official segformer.b0.512x512.ade.160k.pth. The network is only ever
evaluated: dropout and drop path are left out.
"""

from collections import OrderedDict

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from .attend import attend

SKY = 2  # class in ADE20K
IMAGENET_MEAN = (0.485, 0.456, 0.406)
IMAGENET_STD = (0.229, 0.224, 0.225)
DIMS = (32, 64, 160, 256)  # of the four stages
HEADS = (1, 2, 5, 8)
REDUCTIONS = (8, 4, 2, 1)


class SegFormer(nn.Module):
    """Images (B, 3, H, W) -> class logits (B, 150, H / 4, W / 4). Stays in evaluation mode."""

    def __init__(self):
        super().__init__()
        self.backbone = MixTransformer()
        self.decode_head = DecodeHead()
        self.register_buffer("mean", torch.tensor(IMAGENET_MEAN).view(3, 1, 1), persistent=False)
        self.register_buffer("std", torch.tensor(IMAGENET_STD).view(3, 1, 1), persistent=False)
        self.requires_grad_(False).eval()

    def train(self, mode: bool = True) -> "SegFormer":
        return super().train(False)

    def forward(self, x: Tensor) -> Tensor:
        return self.decode_head(self.backbone(x))

    @torch.no_grad()
    def sky(self, images: Tensor, normalize: bool = True) -> Tensor:
        """Mask (B, N, H, W) of the sky in images (B, N, 3, H, W), RGB in [0, 1].

        normalize: False is what the official Pi3 does, though not how SegFormer was trained.
        """
        x = images.flatten(0, 1)
        if normalize:
            x = (x - self.mean) / self.std
        masks = []
        for part in x.split(8):
            logits = F.interpolate(self(part), images.shape[-2:], mode="bilinear")
            masks.append(logits.argmax(1) == SKY)
        return torch.cat(masks).unflatten(0, images.shape[:2])


class MixTransformer(nn.Module):
    """Images (B, 3, H, W) -> features (B, h, w, C) of the four stages, at 1/4, 1/8, 1/16, 1/32."""

    def __init__(self):
        super().__init__()
        self.patch_embed1 = PatchEmbed(3, DIMS[0], kernel=7, stride=4)
        for i in range(1, 4):
            patch_embed = PatchEmbed(DIMS[i - 1], DIMS[i], kernel=3, stride=2)
            self.add_module(f"patch_embed{i + 1}", patch_embed)
        for i in range(4):
            blocks = [Block(DIMS[i], HEADS[i], REDUCTIONS[i]) for _ in range(2)]
            self.add_module(f"block{i + 1}", nn.Sequential(*blocks))
            self.add_module(f"norm{i + 1}", nn.LayerNorm(DIMS[i], eps=1e-6))

    def forward(self, x: Tensor) -> list[Tensor]:
        features = []
        for i in range(1, 5):
            x = self.get_submodule(f"patch_embed{i}")(x)
            x = self.get_submodule(f"block{i}")(x)
            features.append(self.get_submodule(f"norm{i}")(x))
            x = features[-1].permute(0, 3, 1, 2)
        return features


class PatchEmbed(nn.Module):
    """(B, C, H, W) -> (B, h, w, D) by a convolution with a stride."""

    def __init__(self, in_dim: int, dim: int, kernel: int, stride: int):
        super().__init__()
        self.proj = nn.Conv2d(in_dim, dim, kernel, stride, padding=kernel // 2)
        self.norm = nn.LayerNorm(dim)

    def forward(self, x: Tensor) -> Tensor:
        return self.norm(self.proj(x).permute(0, 2, 3, 1))


class Block(nn.Module):
    """Pre-norm block on (B, h, w, D)."""

    def __init__(self, dim: int, num_heads: int, reduction: int):
        super().__init__()
        self.norm1 = nn.LayerNorm(dim, eps=1e-6)
        self.attn = Attention(dim, num_heads, reduction)
        self.norm2 = nn.LayerNorm(dim, eps=1e-6)
        self.mlp = Mlp(dim, 4 * dim)

    def forward(self, x: Tensor) -> Tensor:
        x = x + self.attn(self.norm1(x))
        return x + self.mlp(self.norm2(x))


class Attention(nn.Module):
    """Attention of all places to a grid `reduction` times smaller, made by a convolution."""

    def __init__(self, dim: int, num_heads: int, reduction: int):
        super().__init__()
        self.num_heads = num_heads
        self.reduction = reduction
        self.q = nn.Linear(dim, dim)
        self.kv = nn.Linear(dim, 2 * dim)
        self.proj = nn.Linear(dim, dim)
        if reduction > 1:
            self.sr = nn.Conv2d(dim, dim, reduction, reduction)
            self.norm = nn.LayerNorm(dim)

    def forward(self, x: Tensor) -> Tensor:
        context = x
        if self.reduction > 1:
            context = self.norm(self.sr(x.permute(0, 3, 1, 2)).permute(0, 2, 3, 1))
        k, v = self.kv(context).chunk(2, dim=-1)
        q = self.heads(self.q(x))
        out = attend(q, self.heads(k), self.heads(v))
        return self.proj(out.transpose(1, 2).reshape(x.shape))

    def heads(self, x: Tensor) -> Tensor:
        """(B, h, w, D) -> (B, heads, h * w, D / heads)."""
        return x.flatten(1, 2).unflatten(-1, (self.num_heads, -1)).transpose(1, 2)


class Mlp(nn.Module):
    """Two linear layers with a depthwise convolution and a GELU between them."""

    def __init__(self, dim: int, hidden: int):
        super().__init__()
        self.fc1 = nn.Linear(dim, hidden)
        depthwise = nn.Conv2d(hidden, hidden, 3, padding=1, groups=hidden)
        self.dwconv = nn.Sequential(OrderedDict(dwconv=depthwise))
        self.fc2 = nn.Linear(hidden, dim)

    def forward(self, x: Tensor) -> Tensor:
        x = self.dwconv(self.fc1(x).permute(0, 3, 1, 2)).permute(0, 2, 3, 1)
        return self.fc2(F.gelu(x))


class DecodeHead(nn.Module):
    """Features of the four stages -> class logits at the size of the first."""

    def __init__(self, dim: int = 256, classes: int = 150):
        super().__init__()
        for i, width in enumerate(DIMS, 1):
            self.add_module(f"linear_c{i}", nn.Sequential(OrderedDict(proj=nn.Linear(width, dim))))
        conv, norm = nn.Conv2d(4 * dim, dim, 1, bias=False), nn.BatchNorm2d(dim)
        self.linear_fuse = nn.Sequential(OrderedDict(conv=conv, bn=norm, relu=nn.ReLU()))
        self.linear_pred = nn.Conv2d(dim, classes, 1)
        self.conv_seg = nn.Conv2d(128, classes, 1)  # in the official file, used by nothing

    def forward(self, features: list[Tensor]) -> Tensor:
        size = features[0].shape[1:3]
        maps = []
        for i in (4, 3, 2, 1):
            x = self.get_submodule(f"linear_c{i}")(features[i - 1]).permute(0, 3, 1, 2)
            maps.append(F.interpolate(x, size, mode="bilinear"))
        return self.linear_pred(self.linear_fuse(torch.cat(maps, 1)))
