"""Infers an image encoder's architecture from its weights, and loads them.

DINOv2 weights may be a Hugging Face name, a `transformers` folder, or a file from the original
repository or timm. The tensor shapes determine the architecture, and moge's `intermediate_layers`
are spread evenly over the blocks. The number of heads comes from the config.json next to the
weights. Without that file it is the width / 64. To override this default, set both the width and
the number of heads under `model` in the training config.

timm adds DINOv3, EVA-02, and the image towers of CLIP and SigLIP. Pass `timm/NAME`, a folder with
timm's config.json, or a file together with `model.encoder=timm/NAME` (in MoGe-2,
`model.encoder.backbone`). Hierarchical networks and fixed-input-size networks are not supported.
Image sizes and token counts do not change: the encoder rescales the image so that 14 x 14 pixels
become one of its patches, and applies its own colour normalization.

A run stores its encoder, so it loads without the original weights.
"""

import json
import math
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

from . import hub
from .pretrained import published_names
from .weights import fit_weights, read_weights

WIDTHS = (384, 768, 1024, 1536)  # embedding widths of the published DINOv2 models
HEAD_WIDTH = 64  # channels per attention head in all published DINOv2 models
DINOV2_OF_TIMM = re.compile(r"vit_\w+_patch14_(reg4_)?dinov2")  # these load without timm
CLASSIFIER = ("head*", "fc_norm", "attn_pool")  # classifier layers in timm's files


def read_description(name: str | Path) -> dict[str, Any]:
    """The config.json beside weights; {} where there is none."""
    path = Path(name) if Path(name).is_dir() else Path(name).parent
    path = path / "config.json"
    found = hub.NAME.fullmatch(str(name))
    if found and hub.is_name(name):
        revision = f"@{found['revision']}" if found["revision"] else ""
        try:
            path = hub.download(f"{found['repo']}{revision}/config.json")
        except FileNotFoundError:
            return {}
    try:
        return json.loads(path.read_bytes()) if path.is_file() else {}
    except ValueError as error:
        raise ValueError(f"{path} is damaged ({error}): download it again") from None


def timm_name(name: str | Path) -> str | None:
    """Returns `timm/NETWORK` if loading the weights `name` requires timm, else None.

    This applies to timm's models on Hugging Face and to weights next to a timm config.json, except
    DINOv2.
    """
    found = hub.NAME.fullmatch(str(name))
    if found and hub.is_name(name) and found["repo"].startswith("timm/"):
        network = found["repo"].removeprefix("timm/")
    else:
        network = read_description(name).get("architecture")
    return f"timm/{network}" if network and not DINOV2_OF_TIMM.match(network) else None


def dinov2_sizes(
    name: str | Path, heads_of: dict[int, int], say: Callable[[str], None]
) -> dict[str, Any]:
    """Returns the `DINOv2` constructor arguments that match the weights `name`.

    Tensor shapes do not reveal the number of heads. In order of preference, it comes from
    config.json, from the user's `heads_of` ({width: heads}), or from width / HEAD_WIDTH as in the
    published models.
    """
    weights = published_names(read_weights(name)[0])
    gated = "blocks.0.mlp.w12.weight" in weights
    if not {"pos_embed", "patch_embed.proj.weight", "blocks.0.ls1.gamma"} <= weights.keys():
        remedy = "for other vision transformers, use the timm version: timm/NAME"
        raise ValueError(f"{name} does not contain DINOv2 weights: {remedy}")
    width, _, patch, _ = weights["patch_embed.proj.weight"].shape
    if patch != 14:
        raise ValueError(f"{name} has patch size {patch}, not 14: use the timm version, timm/NAME")
    about = read_description(name)
    if about.get("hidden_size") != width:  # the config.json describes another model
        about = {}
    usual = max(1, width // HEAD_WIDTH)
    heads = about.get("num_attention_heads") or heads_of.get(width) or usual
    is_guess = width not in WIDTHS and width not in heads_of
    if not about and (is_guess or (width in WIDTHS and heads != usual)):
        say(
            f"WARNING: {name}: assuming {heads} attention heads, because no config.json next to "
            f"it confirms the number; published DINOv2 models have one per {HEAD_WIDTH} channels"
        )
    ratio = about.get("mlp_ratio", 4) if gated else len(weights["blocks.0.mlp.fc1.bias"]) / width
    registers = weights.get("register_tokens")
    return {
        "embed_dim": width,
        "depth": sum(bool(re.fullmatch(r"blocks\.\d+\.ls1\.gamma", key)) for key in weights),
        "num_heads": heads,
        "num_register_tokens": 0 if registers is None else registers.shape[1],
        "img_size": patch * math.isqrt(weights["pos_embed"].shape[1] - 1),
        "ffn_layer": "swiglufused" if gated else "mlp",
        "mlp_ratio": float(ratio),
    }


def load_encoder(encoder: Any, name: str | Path) -> None:
    """Loads the weights `name` into `encoder`, a `DINOv2` or a `TimmViT`."""
    if not hasattr(encoder, "vit"):
        weights = published_names(read_weights(name)[0])
        fit_weights(encoder, weights, allow=["mask_token"], origin=str(name))
        return
    default = encoder.vit.pretrained_cfg
    if hub.is_name(name) and name == f"timm/{default['architecture']}":  # without a tag
        name = default.get("hf_hub_id") or name
    # A local file is recognised as timm's only beside its config.json
    path = hub.download(name, hub.ALL_FILES, by_path=False) if hub.is_name(name) else name
    fit_weights(encoder.vit, read_weights(path)[0], allow=CLASSIFIER, origin=str(name))
    trained_with = read_description(name).get("pretrained_cfg", {})
    for key in trained_with.keys() & {"mean", "std"}:
        encoder.get_buffer(key).copy_(torch.tensor(trained_with[key]).view(3, 1, 1))
