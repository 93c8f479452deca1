"""Tiny networks of Pi3 and Pi3X, random images for them, and a loss."""

import torch
from torch import Tensor, nn

from common import config
from pi3.loss import total_loss
from pi3.model import Pi3, Pi3X
from pi3.options import DEFAULTS

SIZES = {"enc_dim": 48, "enc_depth": 1, "enc_heads": 3, "dec_dim": 48, "dec_depth": 6}
SIZES |= {"dec_heads": 3, "head_dim": 32, "head_depth": 1, "head_heads": 2, "point_out": 24}
SIZES |= {"camera_dim": 16, "pos_img_size": 56}
X_SIZES = SIZES | {"metric_dim": 16, "metric_heads": 2, "conv_widths": [16, 16, 16]}
WIDTHS = {"enc_dim": 48, "enc_depth": 1, "enc_heads": 3, "dec_dim": 48, "dec_depth": 2}
WIDTHS |= {"dec_heads": 3, "head_dim": 48, "head_depth": 1, "head_heads": 3, "point_out": 32}
WIDTHS |= {"camera_dim": 32, "pos_img_size": 28}
NET = [f"model.{name}={value}" for name, value in WIDTHS.items()]
X_WIDTHS = WIDTHS | {"metric_dim": 48, "metric_heads": 3, "conv_widths": [16, 16, 16]}
NARROW = {"point_out": 16, "camera_dim": 16, "pos_img_size": 28}
for part in ("enc", "dec", "head"):
    NARROW |= {f"{part}_dim": 16, f"{part}_depth": 2, f"{part}_heads": 1}
CONFIG = config.read(DEFAULTS)


def tiny(**options) -> Pi3:
    torch.manual_seed(0)
    return Pi3(**SIZES | options)


def tiny_x() -> Pi3X:
    """With pose blocks and ray tokens that count."""
    torch.manual_seed(0)
    model = Pi3X(**X_SIZES).eval()
    for name, parameter in model.named_parameters():
        if name.startswith("ray_embed") or name.endswith("ls1.gamma"):
            nn.init.normal_(parameter)
    model.resolution = (42, 28)
    return model


def images(scenes: int = 1, views: int = 3, height: int = 28, width: int = 42) -> Tensor:
    g = torch.Generator().manual_seed(1)
    return torch.rand(scenes, views, 3, height, width, generator=g)


def loss_of(out: dict[str, Tensor]) -> Tensor:
    shape = out["local_points"].shape
    g = torch.Generator().manual_seed(2)
    batch = {
        "local_points": torch.rand(shape, generator=g) + 0.5,
        "poses": torch.eye(4).repeat(*shape[:2], 1, 1),
        "mask": torch.ones(shape[:4], dtype=torch.bool),
        "has_normals": torch.ones(shape[0], dtype=torch.bool),
        "sky": torch.zeros(shape[:4], dtype=torch.bool),
    }
    return total_loss(out, batch, CONFIG.loss)["loss"]
