"""Converts published DINOv2 weights from the Hugging Face format to that of nets/dinov2.py."""

import torch
from torch import Tensor

from .dinov2 import SIZES

# Substrings of parameter names: `transformers` -> ours
RENAMED = {
    "embeddings.patch_embeddings.projection.": "patch_embed.proj.",
    "embeddings.position_embeddings": "pos_embed",
    "embeddings.": "",
    "encoder.layer.": "blocks.",
    "attention.attention.": "attn.",
    "attention.output.dense.": "attn.proj.",
    "layer_scale1.lambda1": "ls1.gamma",
    "layer_scale2.lambda1": "ls2.gamma",
    "mlp.weights_in.": "mlp.w12.",
    "mlp.weights_out.": "mlp.w3.",
    "layernorm.": "norm.",
}


def from_transformers(weights: dict[str, Tensor]) -> dict[str, Tensor]:
    """Renames `transformers` weights to our names, and fuses query, key and value into qkv.

    Weights that have the official DINOv2 names are returned unchanged.
    """
    renamed = {}
    for name, value in weights.items():
        for theirs, ours in RENAMED.items():
            name = name.replace(theirs, ours)
        renamed[name] = value
    for name in [name for name in renamed if ".query." in name]:
        parts = [renamed.pop(name.replace("query", part)) for part in ("query", "key", "value")]
        renamed[name.replace("query", "qkv")] = torch.cat(parts)
    return renamed


def dinov2_name(weights: dict[str, Tensor]) -> str | None:
    """Returns the name of the DINOv2 model, such as dinov2_vits14, that `weights` belong to.

    The model is identified by its embedding width. Returns None if no model has that width.
    """
    registers = "_reg" if "register_tokens" in weights else ""
    for size, arguments in SIZES.items():
        if arguments["embed_dim"] == len(weights.get("norm.weight", ())):
            return f"dinov2_{size}14{registers}"
    return None
