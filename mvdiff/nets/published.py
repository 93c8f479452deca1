"""Translates the files, configs and parameter names of published diffusers weights to ours."""

import inspect

from torch import Tensor, nn

WEIGHT_FILES = ("diffusion_pytorch_model.safetensors", "model.safetensors")  # on Hugging Face
WEIGHT_FILES += ("diffusion_pytorch_model.bin", "pytorch_model.bin")
# Options of published config files that have one supported value
# fmt: off
FIXED = {
    "unet": {
        "act_fn": "silu", "addition_embed_type": None, "attention_type": "default",
        "center_input_sample": False, "class_embed_type": "projection",
        "class_embeddings_concat": False, "conv_in_kernel": 3, "conv_out_kernel": 3,
        "downsample_padding": 1, "dropout": 0.0, "dual_cross_attention": False,
        "encoder_hid_dim": None, "mid_block_scale_factor": 1, "only_cross_attention": False,
        "resnet_out_scale_factor": 1.0, "resnet_skip_time_act": False,
        "resnet_time_scale_shift": "default", "scale_input_latents": True,
        "time_embedding_type": "positional", "upcast_attention": False,
    },
    "vae": {"act_fn": "silu", "use_quant_conv": True, "mid_block_add_attention": True},
    "image_encoder": {"hidden_act": "quick_gelu"},
    "scheduler": {"thresholding": False},
}
# fmt: on
# Names of attention layers: older files -> current
RENAMED = {
    ".attn_joint.": ".attn_joint_last.",
    ".norm_joint.": ".norm_joint_last.",
    ".attn_joint_twice.": ".attn_joint_mid.",
    ".norm_joint_twice.": ".norm_joint_mid.",
    ".query.": ".to_q.",
    ".key.": ".to_k.",
    ".value.": ".to_v.",
    ".proj_attn.": ".to_out.0.",
}
# Keys that only one part's config has
_KEY_OF = {"cross_attention_dim": "unet", "latent_channels": "vae", "patch_size": "image_encoder"}
# Groups of layers that the initial weights may lack, but only entirely
NEW_PARTS = ("*_joint_mid.*", "*_joint_last.*", "class_embedding.*")


def config_name(part: str) -> str:
    return "scheduler_config.json" if part == "scheduler" else "config.json"


def part_of(config: dict) -> str | None:
    """Returns the component (unet, vae or image_encoder) that a config.json describes, or None."""
    return next((part for key, part in _KEY_OF.items() if key in config), None)


def rename(weights: dict[str, Tensor]) -> dict[str, Tensor]:
    """Renames weights to the current names. Turns old 1x1 VAE attention kernels into matrices."""
    renamed = {}
    for name, value in weights.items():
        for old, new in RENAMED.items():
            name = name.replace(old, new)
        if ".to_" in name and value.ndim == 4:
            value = value[:, :, 0, 0]
        renamed[name] = value
    return renamed


def arguments_of(kind: type[nn.Module], config: dict, part: str) -> dict:
    """Translates a published config to constructor arguments for the network class `kind`.

    Raises ValueError if the config has an unsupported value.
    """
    config = config | (config.get("vision_config") or {})  # a full CLIP config nests this section
    for key, supported in FIXED[part].items():
        value = config.get(key)
        if value is not None and value != supported:
            raise ValueError(f"{part} config: {key} is {value!r}, only {supported!r} is supported")
    names = inspect.signature(kind).parameters
    arguments = {name: config[name] for name in names if config.get(name) is not None}
    return arguments | unet_attention(config) if part == "unet" else arguments


def unet_attention(config: dict) -> dict:
    """Returns the attention arguments of `UNet`, which published configs express differently."""
    arguments = {}
    types = [name.replace("MV2D", "2D") for name in config.get("down_block_types") or []]
    for name in types:
        if name not in ("CrossAttnDownBlock2D", "DownBlock2D"):
            raise ValueError(f"unet config: block type {name} is not supported")
    if types:
        arguments["attention"] = [name == "CrossAttnDownBlock2D" for name in types]
    dims = config.get("cross_attention_dim")
    if isinstance(dims, list):
        if len(set(dims)) > 1:
            raise ValueError(f"unet config: cross_attention_dim {dims}: the entries must be equal")
        arguments["cross_attention_dim"] = dims[0]
    if config.get("cd_attention_mid") is None:
        arguments["cd_attention_mid"] = bool(config.get("joint_attention_twice"))  # in older files
    return arguments
