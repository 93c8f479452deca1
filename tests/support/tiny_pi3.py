"""Tiny networks of Pi3 and Pi3X."""

import torch
from torch import nn

from pi3.model import Pi3, Pi3X

SIZES = {"enc_dim": 48, "enc_depth": 1, "enc_heads": 3, "dec_dim": 48, "dec_depth": 6}
SIZES |= {"dec_heads": 3, "head_dim": 32, "head_depth": 1, "head_heads": 2, "point_out": 24}
SIZES |= {"camera_dim": 16, "pos_img_size": 56}


def tiny(**options) -> Pi3:
    torch.manual_seed(0)
    return Pi3(**SIZES | options)


X_SIZES = SIZES | {"metric_dim": 16, "metric_heads": 2, "conv_widths": [16, 16, 16]}


def tiny_x() -> Pi3X:
    """With pose blocks and ray tokens that count."""
    torch.manual_seed(0)
    model = Pi3X(**X_SIZES).eval()
    for name, parameter in model.named_parameters():
        if name.startswith("ray_embed") or name.endswith("ls1.gamma"):
            nn.init.normal_(parameter)
    model.resolution = (42, 28)
    return model


WIDTHS = {"enc_dim": 48, "enc_depth": 1, "enc_heads": 3, "dec_dim": 48, "dec_depth": 2}
WIDTHS |= {"dec_heads": 3, "head_dim": 48, "head_depth": 1, "head_heads": 3, "point_out": 32}
WIDTHS |= {"camera_dim": 32, "pos_img_size": 28}
NET = [f"model.{name}={value}" for name, value in WIDTHS.items()]
