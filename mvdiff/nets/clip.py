"""Vision tower of CLIP with its projection (arXiv 2103.00020), and the pictures that it takes.
Parameters are named as in the published weights, `pre_layrnorm` too. It is never trained here.
"""

from collections import OrderedDict

import numpy as np
import torch
from PIL import Image
from torch import Tensor, nn

from .attend import attend

MEAN = (0.48145466, 0.4578275, 0.40821073)
STD = (0.26862954, 0.26130258, 0.27577711)


def square(image: Image.Image, size: int) -> np.ndarray:
    """The middle of an RGB picture, its shorter side resized to `size`: (3, size, size) uint8."""
    image = resize_shorter_side(image, size, Image.Resampling.BICUBIC)
    left = (image.width - size) // 2
    top = (image.height - size) // 2
    pixels = np.asarray(image.crop((left, top, left + size, top + size)))
    return np.ascontiguousarray(pixels.transpose(2, 0, 1))


def resize_shorter_side(image: Image.Image, size: int, resample: int) -> Image.Image:
    """The longer side becomes int(size * longer / shorter)."""
    width, height = image.size
    if width <= height:
        return image.resize((size, int(size * height / width)), resample)
    return image.resize((int(size * width / height), size), resample)


def normalise(images: Tensor) -> Tensor:
    """Pictures (..., 3, S, S) in [0, 1] as the tower takes them."""
    channels = zip(images.unbind(-3), MEAN, STD, strict=True)  # numbers: a GPU does not wait
    return torch.stack([(channel - mean) / std for channel, mean, std in channels], -3)


class Embeddings(nn.Module):
    """The class token and the patches row by row, + their places."""

    def __init__(self, width: int, image_size: int, patch_size: int):
        super().__init__()
        self.class_embedding = nn.Parameter(torch.zeros(width))
        self.patch_embedding = nn.Conv2d(3, width, patch_size, stride=patch_size, bias=False)
        self.position_embedding = nn.Embedding((image_size // patch_size) ** 2 + 1, width)

    def forward(self, images: Tensor) -> Tensor:
        patches = self.patch_embedding(images).flatten(2).mT
        token = self.class_embedding.expand(len(patches), 1, -1)
        tokens = torch.cat((token, patches), 1)
        places = torch.arange(tokens.shape[1], device=tokens.device)
        return tokens + self.position_embedding(places)


class SelfAttention(nn.Module):
    def __init__(self, width: int, heads: int):
        super().__init__()
        self.heads = heads
        self.k_proj = nn.Linear(width, width)
        self.v_proj = nn.Linear(width, width)
        self.q_proj = nn.Linear(width, width)
        self.out_proj = nn.Linear(width, width)

    def forward(self, x: Tensor) -> Tensor:
        parts = self.q_proj(x), self.k_proj(x), self.v_proj(x)
        # (N, T, C) -> (N, heads, T, C / heads)
        parts = [part.unflatten(-1, (self.heads, -1)).transpose(1, 2) for part in parts]
        return self.out_proj(attend(*parts).transpose(1, 2).flatten(2))


class MLP(nn.Module):
    def __init__(self, width: int, hidden: int):
        super().__init__()
        self.fc1 = nn.Linear(width, hidden)
        self.fc2 = nn.Linear(hidden, width)

    def forward(self, x: Tensor) -> Tensor:
        x = self.fc1(x)
        return self.fc2(x * torch.sigmoid(1.702 * x))  # "quick" GELU


class Layer(nn.Module):
    def __init__(self, width: int, hidden: int, heads: int, eps: float):
        super().__init__()
        self.self_attn = SelfAttention(width, heads)
        self.layer_norm1 = nn.LayerNorm(width, eps)
        self.mlp = MLP(width, hidden)
        self.layer_norm2 = nn.LayerNorm(width, eps)

    def forward(self, x: Tensor) -> Tensor:
        x = x + self.self_attn(self.layer_norm1(x))
        return x + self.mlp(self.layer_norm2(x))


class VisionTransformer(nn.Module):
    """(N, 3, S, S) -> (N, width): the class token after the last layer."""

    def __init__(
        self, width: int, hidden: int, layers: int, heads: int, size: int, patch: int, eps: float
    ):
        super().__init__()
        self.embeddings = Embeddings(width, size, patch)
        self.pre_layrnorm = nn.LayerNorm(width, eps)
        blocks = nn.Sequential(*(Layer(width, hidden, heads, eps) for _ in range(layers)))
        self.encoder = nn.Sequential(OrderedDict(layers=blocks))
        self.post_layernorm = nn.LayerNorm(width, eps)

    def forward(self, images: Tensor) -> Tensor:
        x = self.pre_layrnorm(self.embeddings(images))
        x = self.encoder(x)
        return self.post_layernorm(x[:, 0])


class CLIPVision(nn.Module):
    """Embedding (N, projection_dim) float32 of pictures (N, 3, S, S) from `normalise`."""

    def __init__(
        self,
        hidden_size: int = 1024,
        intermediate_size: int = 4096,
        num_hidden_layers: int = 24,
        num_attention_heads: int = 16,
        image_size: int = 224,
        patch_size: int = 14,
        projection_dim: int = 768,
        layer_norm_eps: float = 1e-5,
    ):
        super().__init__()
        self.image_size = image_size
        self.projection_dim = projection_dim
        layers = (hidden_size, intermediate_size, num_hidden_layers, num_attention_heads)
        self.vision_model = VisionTransformer(*layers, image_size, patch_size, layer_norm_eps)
        self.visual_projection = nn.Linear(hidden_size, projection_dim, bias=False)

    def forward(self, images: Tensor) -> Tensor:
        dtype = next(self.vision_model.parameters()).dtype
        return self.visual_projection(self.vision_model(images.to(dtype))).float()
