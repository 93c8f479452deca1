"""The published networks with all their layers but few channels, and stand-ins for the pretrained
files that their trainings download.

A stand-in has the published file's names and random values. The function that writes it returns
its tensors by their names in the network that should load them.
"""

import json
import re
import shutil
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import huggingface_hub
import torch
from huggingface_hub.errors import EntryNotFoundError
from runs import ROOT
from safetensors.torch import save_file
from torch import Tensor, nn

import moge.nets.dinov2
import stereo.nets.depth_anything
import stereo.nets.dinov2
from lbm.model import LBM
from mvdiff.model import UNet
from pi3.model import Pi3
from stereo.nets.features import FeatureNet

Weights = dict[str, Tensor]

VIT = {"embed_dim": 32, "num_heads": 2}
STEREO = {"hidden_dims": [32, 32, 32], "volume_dim": 8}
MOGE_1 = {"dim_proj": 32, "dim_upsample": [32, 32, 32]}
MOGE_2 = {"encoder.dim_out": 32, "scale_head.dims": [32, 32, 32, 1]}
MOGE_2 |= {"neck.dim_in": [34, 2, 2, 2, 2], "neck.dim_res_blocks": [32, 16, 16, 8, 8]}
for head in ("points_head", "normal_head", "mask_head"):
    MOGE_2 |= {f"{head}.{key}": [32, 16, 16, 8, 8] for key in ("dim_in", "dim_res_blocks")}
PI3 = {"enc_dim": 48, "enc_depth": 2, "enc_heads": 3, "pos_img_size": 112}
PI3 |= {"dec_dim": 48, "dec_depth": 4, "dec_heads": 3}
PI3 |= {"head_dim": 48, "head_heads": 3, "point_out": 32, "camera_dim": 32}
PI3X = {"metric_dim": 48, "metric_heads": 3, "conv_widths": [32, 32, 32]}
UNET = {"block_out_channels": [16, 24, 32, 32], "norm_num_groups": 8, "attention_head_dim": 2}
UNET |= {"cross_attention_dim": 32, "out_channels": 12}  # as the parts in mvdiff/tiny need them

RESNET = {r"^layer1\.0\.": "conv1.", r"^layer1\.1\.": "bn1.", r"^layer1\.4\.": "layer1."}
TRANSFORMERS = {
    r"^(cls_token|mask_token)": r"embeddings.\1",
    r"^pos_embed": "embeddings.position_embeddings",
    r"^patch_embed\.proj": "embeddings.patch_embeddings.projection",
    r"^blocks": "encoder.layer",
    r"attn\.qkv": "attention.attention.qkv",
    r"attn\.proj": "attention.output.dense",
    r"ls(\d)\.gamma": r"layer_scale\1.lambda1",
    r"^norm": "layernorm",
}


def isolate(monkeypatch, folder: Path) -> None:
    """Work in a folder whose hub/ takes the place of Hugging Face, and narrow the ViTs."""

    def download(repo: str, file: str, **_) -> str:
        path = folder / "hub" / repo / file
        if not path.is_file():
            error = EntryNotFoundError(f"no stand-in for {repo}/{file}")
            error.response = SimpleNamespace(status_code=404)
            raise error
        return str(path)

    monkeypatch.chdir(folder)
    monkeypatch.setenv("TORCH_HOME", str(folder))
    monkeypatch.setattr(huggingface_hub, "hf_hub_download", download)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(folder / "empty"))
    for sizes in (moge.nets.dinov2.SIZES, stereo.nets.dinov2.SIZES):
        monkeypatch.setitem(sizes, "vitl", sizes["vitl"] | VIT)
    variants = stereo.nets.depth_anything.VARIANTS
    monkeypatch.setitem(variants, "vitl", (32, variants["vitl"][1], 16, (8, 8, 16, 16)))
    torch.manual_seed(12345)  # no recipe's seed


def as_words(options: dict, prefix: str = "") -> list[str]:
    text = lambda value: str(value) if isinstance(value, str | Path) else json.dumps(value)
    return [f"{prefix}{key}={text(value)}" for key, value in options.items()]


def trained(network: nn.Module, *prefixes: str) -> Weights:
    """Weights that no initialisation gives: not even the norms' are alike."""
    return {
        name: value + 0.01 * torch.rand_like(value) if value.is_floating_point() else value
        for name, value in network.state_dict().items()
        if name.startswith(prefixes or "")
    }


def renamed(weights: Weights, changes: dict) -> Weights:
    for old, new in changes.items():
        weights = {re.sub(old, new, name): value for name, value in weights.items()}
    return weights


def under(prefix: str, weights: Weights) -> Weights:
    return {prefix + name: value for name, value in weights.items()}


def write(path: str | Path, weights: Weights) -> None:
    path = Path(path)
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.suffix == ".safetensors":
        save_file({name: value.contiguous().clone() for name, value in weights.items()}, path)
    else:
        torch.save(weights, path)


def resnet18(repo: str = "timm/resnet18.tv_in1k") -> Weights:
    weights = trained(LBM(input_size=(32, 32), embed_dim=32, backbone_dim=256).backbone, "layer")
    file = renamed(weights, RESNET) | {"fc.bias": torch.ones(1000)}
    write(f"hub/{repo}/model.safetensors", file)
    return under("backbone.", weights)


def stereo_branches() -> Weights:
    """Depth Anything V2 and the EdgeNeXt."""
    features = FeatureNet("vitl", (48, 96, 160, 304), (3, 3, 9, 3))
    vit = trained(features.dino.depth_anything)
    write("hub/depth-anything/Depth-Anything-V2-Large/depth_anything_v2_vitl.pth", vit)
    cnn = trained(features, "stem.", "stages.")
    file = cnn | {"head.fc.bias": torch.ones(1000)}
    write("hub/timm/edgenext_small.usi_in1k/model.safetensors", file)
    return under("feature.dino.depth_anything.", vit) | under("feature.", cnn)


def dinov2(prefix: str = "", repo: str = "facebook/dinov2-large", **sizes) -> Weights:
    """prefix: the encoder's place in the network."""
    weights = trained(moge.nets.dinov2.dinov2("dinov2_vitl14", **sizes))
    file = renamed(weights, TRANSFORMERS)
    for name in [name for name in file if ".qkv." in name]:
        for part, value in zip(("query", "key", "value"), file.pop(name).chunk(3), strict=True):
            file[name.replace("qkv", part)] = value
    write(f"hub/{repo}/model.safetensors", file)
    return under(prefix, weights)


def vggt() -> Weights:
    """Pi3's decoder takes its frame blocks and its global blocks in turn."""

    def block(found: re.Match) -> str:
        number, is_global = divmod(int(found[1]), 2)
        return f"aggregator.{'global' if is_global else 'frame'}_blocks.{number}"

    weights = trained(Pi3(**PI3), "encoder.", "decoder.")
    file = renamed(weights, {r"^encoder": "aggregator.patch_embed", r"^decoder\.(\d+)": block})
    others = {"aggregator.register_token": torch.ones(1, 2, 4, PI3["dec_dim"])}
    write("hub/facebook/VGGT-1B/model.safetensors", file | others)
    return weights


def whole_pi3(path: str = "hub/yyfz233/Pi3/model.safetensors", confidence: bool = True) -> Weights:
    """The published Pi3, or without the confidence head what stages 1 and 2 leave."""
    network = Pi3(**PI3, train_conf=confidence)
    weights = trained(network) | dict(network.named_buffers())
    write(path, weights)
    return weights


earlier_pi3 = partial(whole_pi3, "earlier.safetensors", confidence=False)


def diffusion_pipeline(folder: str, is_multi_view: bool, joins_domains: bool = False) -> Weights:
    """Stable Diffusion lacks the camera embedding, and input channels for the picture's latent."""
    shutil.copytree(ROOT / "mvdiff" / "tiny", folder)
    config = UNET | {"in_channels": UNET["out_channels"] * (2 if is_multi_view else 1)}
    weights = trained(UNet(**config, cd_attention_mid=joins_domains))
    if not is_multi_view:
        weights = {name: it for name, it in weights.items() if "class_embedding" not in name}
    config |= {"cd_attention_mid": True} if joins_domains else {}
    config["down_block_types"] = 3 * ["CrossAttnDownBlock2D"] + ["DownBlock2D"]
    config["up_block_types"] = ["UpBlock2D"] + 3 * ["CrossAttnUpBlock2D"]
    Path(folder, "unet", "config.json").write_text(json.dumps(config), encoding="utf-8")
    write(f"{folder}/unet/diffusion_pytorch_model.safetensors", weights)
    return weights


def image_variations() -> Weights:
    return diffusion_pipeline("hub/lambdalabs/sd-image-variations-diffusers", is_multi_view=False)
