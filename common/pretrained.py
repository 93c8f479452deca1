"""Pretrained Hugging Face encoders that the included `base` networks are built on.

A file X/base.safetensors holds only the trained weights. Its metadata entry "encoder" is the name
prefix of the encoder's tensors. Encoder tensors that the file lacks are downloaded on first use,
and read from the local Hugging Face cache afterwards.
"""

import math
import re
from functools import lru_cache
from pathlib import Path

import torch
from torch import Tensor

from . import hub, lora
from .tensors import load_safetensors

ENCODER = "facebook/dinov2-small"  # DINOv2 ViT-S: 22 M parameters, 88 MB, Apache-2.0

# {pattern: replacement} that gives the published tensor names. Covers training checkpoints (which
# put a chunk index before the block index), `transformers` (including version 5) and timm
ENCODER_NAMES = {
    r"^((module|backbone|encoder|teacher|embeddings|dinov2\w*)\.)+": "",
    r"^blocks\.\d+\.(\d+\.)": r"blocks.\1",
    r"^layer\.": "blocks.",
    r"^layernorm\.": "norm.",
    r"^position_embeddings$": "pos_embed",
    r"^reg_token$": "register_tokens",
    r"^patch_embeddings\.projection\.": "patch_embed.proj.",
    r"\.attention\.(output\.dense|o_proj)\.": ".attn.proj.",
    r"\.attention\.(attention\.)?([qkv])(uery|ey|alue|_proj)\.": r".attn.\2.",
    r"\.layer_scale(\d)\.lambda1$": r".ls\1.gamma",
    r"\.mlp\.weights_in\.": ".mlp.w12.",
    r"\.mlp\.gate_proj\.": ".mlp.w1.",
    r"\.mlp\.up_proj\.": ".mlp.w2.",
    r"\.mlp\.(weights_out|down_proj)\.": ".mlp.w3.",
}


def _encoder_file() -> Path:
    try:
        return hub.download(ENCODER, by_path=False)  # no option takes the encoder's path
    except FileNotFoundError as error:
        raise FileNotFoundError(f"{error}. The weights `small` need no download") from None


@lru_cache(maxsize=1)
def encoder_weights() -> dict[str, Tensor]:
    """Returns the weights of ENCODER, with the tensor names of nets/dinov2.py."""
    return published_names(load_safetensors(_encoder_file()))


def published_names(weights: dict[str, Tensor]) -> dict[str, Tensor]:
    """Renames DINOv2 weights from `transformers`, timm or training format to the official names."""
    renamed = {}
    for name, value in weights.items():
        for pattern, published in ENCODER_NAMES.items():
            name = re.sub(pattern, published, name)
        renamed[name] = value
    for name in list(renamed):  # fuse separate q/k/v and w1/w2, and rename a SwiGLU's fc1/fc2
        if ".attn.q." in name:
            parts = [renamed.pop(name.replace(".q.", f".{part}.")) for part in "qkv"]
            renamed[name.replace(".q.", ".qkv.")] = torch.cat(parts)
        if ".mlp.w1." in name:
            parts = [renamed.pop(name), renamed.pop(name.replace(".w1.", ".w2."))]
            renamed[name.replace(".w1.", ".w12.")] = torch.cat(parts)
        if not name.endswith(".mlp.fc2.weight"):
            continue
        if len(renamed[name.replace("fc2", "fc1")]) == 2 * renamed[name].shape[1]:  # a SwiGLU
            for old, new in (("fc1", "w12"), ("fc2", "w3")):
                for kind in ("weight", "bias"):
                    key = name.replace("fc2.weight", f"{old}.{kind}")
                    renamed[key.replace(old, new)] = renamed.pop(key)
    place = renamed.get("pos_embed")
    if place is not None and math.isqrt(place.shape[1]) ** 2 == place.shape[1]:
        # timm has folded the class token's position embedding into the token, so prepend zeros
        renamed["pos_embed"] = torch.cat([torch.zeros_like(place[:, :1]), place], 1)
    return renamed


def without_encoder(weights: dict[str, Tensor], prefix: str) -> dict[str, Tensor]:
    """Returns `weights` without the tensors that equal the pretrained encoder's.

    A changed encoder tensor is stored as LoRA factors of its change, if those are smaller.
    """
    encoder = encoder_weights()
    trained = {}
    for name, value in weights.items():
        published = encoder.get(name.removeprefix(prefix)) if name.startswith(prefix) else None
        if published is None:
            trained[name] = value
        elif not torch.equal(published, value):
            trained |= lora.factors(name, value - published) or {name: value}
    return trained
