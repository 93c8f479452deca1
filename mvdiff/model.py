"""Wonder3D: one picture of an object to colours and normals of six views (Long et al., Single Image
to 3D using Cross-Domain Diffusion, CVPR 2024, arXiv 2310.15008).

A UNet of Stable Diffusion takes the noise from the latents of all views together. It learns of the
input picture in two ways: the picture's latent stands beside every view's own, and its CLIP
embedding is a token of cross-attention. Attention over the views makes them one object; attention
over the domains makes colours and normals fit (section 4.3). Ten numbers encode view and domain.

Axes: B objects, D domains (normals, colours; or one of them), V views, then what a view has.
"""

import math
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from .nets.attention import Transformer2D
from .nets.blocks import Embedding, MidBlock
from .nets.clip import CLIPVision
from .nets.diffusion import Diffusion
from .nets.graphs import Replay
from .nets.host import in_float32
from .nets.levels import DownBlock, UpBlock
from .nets.norms import GroupNorm
from .nets.vae import AutoencoderKL

Sampler = Callable[[dict], Tensor]


class _Setting:
    """An attribute of `UNet` that stands for an entry of its dict `inference_settings`."""

    def __init__(self, key: str, default: float | None):
        self.key = key
        self.default = default

    def __get__(self, unet: nn.Module | None, _: type | None = None) -> Any:
        return getattr(unet, "inference_settings", {}).get(self.key, self.default)

    def __set__(self, unet: nn.Module, value: float | None) -> None:
        unet.inference_settings = getattr(unet, "inference_settings", {}) | {self.key: value}


class UNet(nn.Module):
    """The network that is trained. Arguments and parameters are named as in published weights.

    in_channels: of a view's latent with the input picture's. attention_head_dim: for historical
    reasons the NUMBER of heads; it, layers_per_block and transformer_layers_per_block may be given
    for each level. attention: whether a level has transformers, by default all but the last.
    projection_class_embeddings_input_dim: 10, or 6 for a camera vector without the domain.
    cd_attention_mid, cd_attention_last: attention over the domains before and after the rest of
    each block. sample_size: side of the latents that it was trained with.

    prediction_type: what it finds, see nets/diffusion.py; None: the scheduler's.
    inference_settings: how to sample its weights, see inference/settings.py. Three of its entries
    are attributes too: guidance, steps and object_size, the part of the input picture that an
    object's longer side takes in training; None: 3/4, as the published sampler has it.
    """

    prediction_type: str | None = None
    guidance = _Setting("guidance", 3.0)
    steps = _Setting("steps", 50)
    object_size = _Setting("crop_size", None)

    def __init__(
        self,
        *,
        in_channels: int = 8,
        out_channels: int = 4,
        block_out_channels: tuple[int, ...] = (320, 640, 1280, 1280),
        layers_per_block: int | tuple[int, ...] = 2,
        attention_head_dim: int | tuple[int, ...] = 8,
        transformer_layers_per_block: int | tuple[int, ...] = 1,
        attention: tuple[bool, ...] | None = None,
        cross_attention_dim: int = 768,
        norm_num_groups: int = 32,
        norm_eps: float = 1e-5,
        flip_sin_to_cos: bool = True,
        freq_shift: float = 0.0,
        use_linear_projection: bool = False,
        projection_class_embeddings_input_dim: int = 10,
        num_views: int = 6,
        multiview_attention: bool = True,
        sparse_mv_attention: bool = False,
        cd_attention_mid: bool = True,
        cd_attention_last: bool = False,
        sample_size: int = 32,
        checkpointing: bool = False,
    ):
        super().__init__()
        widths = list(block_out_channels)
        count = len(widths)
        layers = per_level(layers_per_block, count)
        heads = per_level(attention_head_dim, count)
        depths = per_level(transformer_layers_per_block, count)
        if attention is None:
            attention = [True] * (count - 1) + [False]
        self.inference_settings: dict[str, Any] = {}
        self.num_views = num_views
        self.joins_domains = cd_attention_mid or cd_attention_last
        self.sample_size = sample_size
        self.time_width = widths[0]
        self.flip_sin_to_cos = flip_sin_to_cos
        self.freq_shift = freq_shift
        self.camera_numbers = projection_class_embeddings_input_dim

        shared = {
            "context_channels": cross_attention_dim,
            "linear": use_linear_projection,
            "num_views": num_views,
            "multiview_attention": multiview_attention,
            "sparse_mv_attention": sparse_mv_attention,
            "cd_attention_mid": cd_attention_mid,
            "cd_attention_last": cd_attention_last,
        }
        blocks = [{"heads": h, "depth": d, **shared} for h, d in zip(heads, depths, strict=True)]
        # What a level has
        inner = [blocks[level] if attention[level] else None for level in range(count)]
        common = {"time_channels": 4 * widths[0], "groups": norm_num_groups, "eps": norm_eps}
        levels = {"checkpointing": checkpointing, **common}

        self.conv_in = nn.Conv2d(in_channels, widths[0], 3, padding=1)
        self.time_embedding = Embedding(widths[0], 4 * widths[0])
        self.class_embedding = Embedding(self.camera_numbers, 4 * widths[0])
        self.down_blocks = nn.ModuleList()
        self.up_blocks = nn.ModuleList()

        width = widths[0]
        skips = [width]  # channels of what the way up will take
        for level in range(count):
            last = level == count - 1
            channels = []
            for _ in range(layers[level]):
                channels.append((width, widths[level]))
                width = widths[level]
                skips.append(width)
            if not last:
                skips.append(width)
            self.down_blocks.append(DownBlock(channels, not last, attention=inner[level], **levels))

        attend = partial(Transformer2D, groups=norm_num_groups, **blocks[-1])
        self.mid_block = MidBlock(width, attention=attend, **common)

        for level in reversed(range(count)):
            channels = []
            for _ in range(layers[level] + 1):
                channels.append((width + skips.pop(), widths[level]))
                width = widths[level]
            self.up_blocks.append(UpBlock(channels, level > 0, attention=inner[level], **levels))
        self.conv_norm_out = GroupNorm(norm_num_groups, widths[0], norm_eps)
        self.conv_out = nn.Conv2d(widths[0], out_channels, 3, padding=1)

    def forward(
        self, noisy: Tensor, t: Tensor, latent: Tensor, tokens: Tensor, camera: Tensor
    ) -> dict[str, Tensor]:
        """Predict the target of `Diffusion` from noisy latents: "prediction", (B, D, V, C, h, w).

        noisy (B, D, V, C, h, w), at time steps t (B, D, V) int64; latent (B, D, V, C, h, w) and
        tokens (B, D, V, S, E) of the input picture; camera (B, D, V, 10). D and V may be 1, but for
        `noisy`.
        """
        shape = noisy.shape[:3]
        if self.joins_domains and shape[1] != 2:
            raise ValueError("cross-domain attention needs both normals and colours")
        if self.camera_numbers == 6:  # a network of one domain
            camera = torch.cat((camera[..., :3], camera[..., 5:8]), -1)

        time = sinusoids(rows(t, shape), self.time_width, self.flip_sin_to_cos, self.freq_shift)
        dtype = self.conv_norm_out.weight.dtype
        noisy, latent, tokens, camera = (x.to(dtype) for x in (noisy, latent, tokens, camera))
        embedding = self.time_embedding(time.to(dtype)) + self.class_embedding(rows(camera, shape))
        embedding = F.silu(embedding)
        context = rows(tokens, shape)

        x = self.conv_in(torch.cat((rows(noisy, shape), rows(latent, shape)), 1))
        skips = [x]
        for block in self.down_blocks:
            x, new = block(x, embedding, context)
            skips += new
        x = self.mid_block(x, embedding, context)
        for block in self.up_blocks:
            x = block(x, embedding, context, skips)
        x = self.conv_out(F.silu(self.conv_norm_out(x)))
        return {"prediction": x.unflatten(0, (shape[1], shape[0], shape[2])).transpose(0, 1)}


def rows(x: Tensor, shape: tuple[int, int, int]) -> Tensor:
    """(B, D, V, ...), where D and V may be 1 -> (D * B * V, ...), as attention takes them."""
    return x.expand(*shape, *x.shape[3:]).transpose(0, 1).flatten(0, 2)


def per_level(value, count: int) -> list:
    """One value for each level, from one for all or a list."""
    if not isinstance(value, Iterable):
        return [value] * count
    if len(value) != count:
        raise ValueError(f"{list(value)} should have {count} entries, one for each level")
    return list(value)


def sinusoids(t: Tensor, width: int, flip_sin_to_cos: bool = True, freq_shift: float = 0) -> Tensor:
    """Time steps (N,) -> (N, width) float32: cosines, then sines; or the other way round."""
    half = width // 2
    place = torch.arange(half, device=t.device)
    angle = t[:, None] * torch.exp(-math.log(10000) * place / (half - freq_shift))
    parts = (angle.cos(), angle.sin()) if flip_sin_to_cos else (angle.sin(), angle.cos())
    return torch.cat(parts, 1)


class Frozen(nn.Module):
    """What is not trained: the networks that encode pictures, and the noise schedule."""

    def __init__(self, vae: AutoencoderKL, image_encoder: CLIPVision, diffusion: Diffusion):
        super().__init__()
        self.vae = vae
        self.image_encoder = image_encoder
        self.diffusion = diffusion
        self.dtype = None
        self.requires_grad_(False).eval()

    def cast(self, dtype: torch.dtype | None) -> "Frozen":
        """Encode in this precision. The decoder stays in float32, as half precision overflows. So
        does what CLIP's linear layers add to: rounded too, it would triple the embedding's error.
        """
        self.dtype = dtype
        for module in self.rounded_parts():
            module.to(dtype or torch.float32)
        return self

    def rounded_parts(self) -> list[nn.Module]:
        linear = [part for part in self.image_encoder.modules() if isinstance(part, nn.Linear)]
        return [self.vae.encoder, self.vae.quant_conv, *linear]

    def encode_condition(self, condition: Tensor, clip: Tensor) -> dict[str, Tensor]:
        """The input picture, condition (B, 3, H, W) in [-1, 1] and clip (B, 3, S, S) for its
        encoder: "condition_mean" and "condition_std" (B, C, h, w) of its latent, "embedding" (B,
        E).
        """
        mean, std = self.vae.encode(condition)
        with torch.autocast(clip.device.type, self.dtype, enabled=self.dtype is not None):
            embedding = self.image_encoder(clip)
        return {"condition_mean": mean, "condition_std": std, "embedding": embedding}

    def encode(self, targets: Tensor, condition: Tensor, clip: Tensor) -> dict[str, Tensor]:
        """The same, and "mean" and "std" (B, D, V, C, h, w) of targets (B, D, V, 3, H, W)."""
        mean, std = self.vae.encode(targets.flatten(0, 2))
        shape = targets.shape[:3]
        latents = {"mean": mean.unflatten(0, shape), "std": std.unflatten(0, shape)}
        return latents | self.encode_condition(condition, clip)

    def decode(self, latents: Tensor) -> Tensor:
        """Latents (B, D, V, C, h, w) -> images (B, D, V, 3, H, W) in [0, 1]."""
        images = self.vae.decode(latents.flatten(0, 2)) / 2 + 0.5
        images = images.clamp(0, 1) + 0 * images  # an overflow becomes NaN, not white or black
        return images.unflatten(0, latents.shape[:3])


@torch.no_grad()
def sample(
    unet: nn.Module,
    diffusion: Diffusion,
    latent: Tensor,
    embedding: Tensor,
    camera: Tensor,
    noise: Callable[[], Tensor],
    steps: int = 50,
    guidance: float = 1.0,
    eta: float = 1.0,
) -> Tensor:
    """Latents (B, D, V, C, h, w) of all views, by DDIM.

    latent (B, C, h, w), embedding (B, E): of the input pictures; camera (B, D, V, 10). noise():
    normal numbers of the result's shape. guidance: how far to go from the prediction without the
    picture to that with it (arXiv 2207.12598).
    """
    if guidance != 1:  # objects without a picture join the batch
        latent = torch.cat((torch.zeros_like(latent), latent))
        embedding = torch.cat((torch.zeros_like(embedding), embedding))
        camera = torch.cat((camera, camera))
    latent = latent[:, None, None]
    tokens = embedding[:, None, None, None]
    replay = Replay()
    x = noise()
    for t in diffusion.timesteps(steps):
        noisy = torch.cat((x, x)) if guidance != 1 else x
        time = torch.full((len(noisy), 1, 1), t, device=x.device)
        output = replay(unet, unet, noisy, time, latent, tokens, camera)["prediction"].float()
        if guidance != 1:
            without, with_picture = output.chunk(2)
            output = without + guidance * (with_picture - without)
        x = diffusion.step(output, t, x, steps, eta, noise() if eta > 0 else None)
    return x


def sampler(
    unet: nn.Module,
    frozen: Frozen,
    steps: int = 50,
    guidance: float = 1.0,
    eta: float = 1.0,
    dtype: torch.dtype | None = None,
) -> Sampler:
    """A function of a batch with "condition" and "clip" (see `compose`), "camera" (B, D, V, 10) and
    "seed" (B,) int64, that returns images (B, D, V, 3, R, R) in [0, 1].
    """

    @in_float32  # the caller's autocast could make the decoder overflow
    def generate(batch: dict) -> Tensor:
        device = batch["condition"].device
        encoded = frozen.encode_condition(batch["condition"], batch["clip"])
        latent = encoded["condition_mean"]
        shape = (*batch["camera"].shape[1:3], *latent.shape[1:])
        rngs = [torch.Generator().manual_seed(seed) for seed in batch["seed"].tolist()]

        def noise() -> Tensor:
            drawn = torch.stack([torch.randn(shape, generator=g) for g in rngs])
            if device.type == "cuda":  # so that the host does not wait for the step before
                return drawn.pin_memory().to(device, non_blocking=True)
            return drawn.to(device)

        inputs = (latent, encoded["embedding"], batch["camera"], noise)
        # Autocast's cache would hold a second copy of the weights
        with torch.autocast(device.type, dtype, enabled=dtype is not None, cache_enabled=False):
            latents = sample(unet, frozen.diffusion, *inputs, steps, guidance, eta)
        return frozen.decode(latents)

    return generate
