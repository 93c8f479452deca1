"""Tiny networks of mvdiff, and inputs for them."""

from types import SimpleNamespace

import torch
from runs import ROOT
from torch import nn

from mvdiff import train
from mvdiff.model import UNet
from mvdiff.training.pipeline import Pipeline

NUM_VIEWS = 2
UNET = {"block_out_channels": (16, 32, 32, 32), "layers_per_block": 1, "norm_num_groups": 8}
UNET |= {"cross_attention_dim": 16, "attention_head_dim": 4, "num_views": NUM_VIEWS}
VAE = {"block_out_channels": (8, 8, 16, 16), "layers_per_block": 1, "norm_num_groups": 4}
CLIP = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1}
CLIP |= {"num_attention_heads": 2, "image_size": 28, "projection_dim": 16}


def small_unet(seed: int = 0, **changes) -> UNet:
    """A UNet all of whose layers matter: the zeroed outputs of the joint layers get values too."""
    torch.manual_seed(seed)
    unet = UNet(**UNET | changes)
    for name, parameter in unet.named_parameters():
        if ".attn_joint_" in name and ".to_out." in name:
            nn.init.normal_(parameter, std=0.3)
    return unet


def inputs(objects: int = 2, domains: int = 2) -> dict[str, torch.Tensor]:
    """Random arguments of `UNet.forward`, each view with conditions of its own."""
    g = torch.Generator().manual_seed(1)
    shape = (objects, domains, NUM_VIEWS)
    return {
        "noisy": torch.randn(*shape, 4, 8, 8, generator=g),
        "t": torch.randint(1000, shape, generator=g),
        "latent": torch.randn(*shape, 4, 8, 8, generator=g),
        "tokens": torch.randn(*shape, 1, 16, generator=g),
        "camera": torch.randn(*shape, 10, generator=g),
    }


def built(cfg) -> tuple[UNet, Pipeline]:
    """The networks of a new run."""
    log = SimpleNamespace(text=print)
    pipeline = Pipeline(SimpleNamespace(cfg=cfg, folder=ROOT / "unused", origin=None, log=log), {})
    return train.build_model(cfg, {}, pipeline, log), pipeline
