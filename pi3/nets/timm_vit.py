"""Any vision transformer of the optional package timm, such as DINOv3, in place of `DINOv2`.

The file stands byte-identical in `moge/` and `pi3/`, see tests/project/test_copies.py.
"""

from collections.abc import Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

PREFIX = "timm/"
PATCH = 14  # side length of one token in the input images, in pixels
IMAGENET_MEAN = (0.485, 0.456, 0.406)
IMAGENET_STD = (0.229, 0.224, 0.225)


class TimmViT(nn.Module):
    """The encoder `timm/NAME`, randomly initialized, with the interface of `DINOv2`.

    Takes ImageNet-normalized images (B, 3, H, W) and returns one token per 14 x 14 pixels. The
    images are resized so that 14 x 14 pixels become one patch of the timm model, and renormalized
    with that model's mean and std. The arguments other than `name` are those of `DINOv2`.
    """

    given_mean: Tensor
    given_std: Tensor
    mean: Tensor
    std: Tensor

    def __init__(
        self, name: str, checkpointing: bool = False, trained_blocks: int | None = None
    ) -> None:
        super().__init__()
        self.vit = create(name)
        self.vit.prune_intermediate_layers(1)  # removes the classifier and its pooling
        self.vit.set_grad_checkpointing(checkpointing)
        self.embed_dim: int = self.vit.embed_dim
        if trained_blocks is not None:
            self.requires_grad_(False)
            self.blocks[len(self.blocks) - trained_blocks :].requires_grad_(True)
        for key in ("mean", "std"):
            self.register_buffer(key, torch.tensor(self.vit.pretrained_cfg[key]).view(3, 1, 1))
        self.register_buffer("given_mean", torch.tensor(IMAGENET_MEAN).view(3, 1, 1), False)
        self.register_buffer("given_std", torch.tensor(IMAGENET_STD).view(3, 1, 1), False)

    @property
    def blocks(self) -> Any:
        return self.vit.blocks

    def get_intermediate_layers(
        self,
        x: Tensor,
        n: int | Sequence[int] = 1,
        reshape: bool = False,
        return_class_token: bool = False,
    ) -> tuple:
        """Returns the patch tokens after the last `n` blocks, or after the blocks listed in `n`.

        The arguments are the same as in `DINOv2`. If the model has no class token, the mean patch
        token takes its place.
        """
        rows, columns = self.vit.patch_embed.patch_size
        size = (x.shape[-2] // PATCH * rows, x.shape[-1] // PATCH * columns)
        if size != x.shape[-2:]:
            x = F.interpolate(x, size, mode="bicubic", antialias=True)
        x = (x * self.given_std + self.given_mean - self.mean) / self.std
        has_token = self.vit.cls_token is not None
        layers = self.vit.forward_intermediates(
            x.to(self.mean.dtype),
            indices=n if isinstance(n, int) else list(n),
            return_prefix_tokens=has_token,
            norm=True,
            stop_early=True,
            intermediates_only=True,
        )
        results = []
        for layer in layers:
            patches = layer[0] if has_token else layer  # (B, D, h, w)
            token = layer[1][:, 0] if has_token else patches.mean((2, 3))
            if not reshape:
                patches = patches.flatten(2).mT
            results.append((patches, token) if return_class_token else patches)
        return tuple(results)

    def forward_features(self, x: Tensor) -> dict[str, Tensor]:
        """Returns the last block's class token (B, D) and patch tokens (B, h * w, D).

        The keys are the same as in `DINOv2`.
        """
        ((patches, token),) = self.get_intermediate_layers(x, return_class_token=True)
        return {"x_norm_clstoken": token, "x_norm_patchtokens": patches}


def create(name: str) -> Any:
    """Creates the timm model `name` for images of any size. Raises ValueError if that fails."""
    try:
        import timm  # optional, and takes a second to import
    except ImportError:
        raise ValueError(f"the encoder {name} needs the package timm: pip install timm") from None
    try:
        vit = timm.create_model(name.removeprefix(PREFIX), dynamic_img_size=True)
    except RuntimeError as error:
        raise ValueError(f"{name}: {error}: `timm.list_models()` lists the valid names") from None
    except TypeError:  # this model has no argument dynamic_img_size
        vit = None
    if not hasattr(vit, "cls_token"):
        kind = "a plain vision transformer for images of any size"
        raise ValueError(f"{name} is not {kind}, such as timm/vit_small_patch16_dinov3")
    return vit
