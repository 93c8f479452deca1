"""Weights of MoGe: ours, the published ones, and those of the DINOv2 encoder."""

import inspect
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path

import torch
from torch import Tensor

from common import config
from common.weights import fit_weights, read_named, read_weights
from common.zoo import hub
from common.zoo.hub import Network, source_of
from common.zoo.pretrained import published_names

from .model import MoGe, kind_and_arguments
from .nets.dinov2 import SIZES

SIZES_OF_ENCODERS = ("embed_dim", "depth", "num_heads", "img_size", "ffn_layer")
SMALL = Path(__file__).with_name("small.safetensors")  # our own small network
MIT = "MIT, any use"
ENCODERS = {
    "vits": ("small", "22 M parameters, 88 MB"),
    "vitb": ("base", "87 M parameters, 0.35 GB"),
    "vitl": ("large", "304 M parameters, 1.2 GB"),
    "vitg": ("giant", "1.1 B parameters, 4.5 GB"),
}
QUALITY = {  # of the included models, docs/results.md
    "small": "is 18 to 32 % off in the depth of photographs",
    "base": "is 6 to 13 % off in the depth of photographs",
}
NETWORKS = [
    Network("official", "Ruicheng/moge-2-vits-normal", "35 M parameters, 141 MB", MIT),
    Network("vitb", "Ruicheng/moge-2-vitb-normal", "104 M parameters, 0.4 GB", MIT),
    Network("vitl", "Ruicheng/moge-2-vitl-normal", "331 M parameters, 1.3 GB", MIT),
    Network("vitl-plain", "Ruicheng/moge-2-vitl", "326 M parameters, without normals", MIT),
    Network("v1", "Ruicheng/moge-vitl", "314 M parameters, MoGe-1", MIT),
]
file_of = partial(source_of, small=SMALL, networks=NETWORKS)
read_network = partial(read_named, small=SMALL, networks=NETWORKS)


def build(section: dict, version: str | None = None, checkpointing: bool | str = False) -> MoGe:
    """The network of a section `model` or a published file. version: insist on v1 or v2."""
    kind, arguments = kind_and_arguments(section)
    found = kind.version
    if version not in (None, found):
        raise ValueError(f"this model is MoGe {found}, but {version} was asked for")
    for name in arguments.keys() - inspect.signature(kind).parameters.keys():
        warnings.warn(f"MoGe {found} has no '{name}': ignored", stacklevel=2)
        del arguments[name]
    try:
        return kind(**arguments, checkpointing=checkpointing)
    except TypeError as error:
        raise ValueError(f"the section `model` does not describe MoGe {found}: {error}") from None


def build_model(cfg) -> MoGe:
    if "remap_output" not in cfg.model:
        remedy = "name all arguments that matter, as configs/v1.json does"
        raise ValueError(f"a config file replaces the section `model` whole: {remedy}")
    return build(cfg.model, cfg.model_version, cfg.checkpointing)


def load_model(name: str | Path, device="cpu", version: str | None = None) -> MoGe:
    """The network of a checkpoint, in eval mode. name: small, base, or see common/weights.py."""
    weights, about = read_network(name)
    model = build(arguments_of(about, name), version)
    fit_weights(model, weights, origin=name)
    return model.to(device).eval()


def initial_weights(model: MoGe, cfg, say: Callable[[str], None]) -> None:
    """Load what a new run starts from, by the config, and say so."""
    if cfg.init:
        for line in load_weights(model, cfg.init, cfg.model, cfg.init_allow):
            say(line)
        return
    encoder = cfg.model.encoder if model.version == "v1" else cfg.model.encoder.backbone
    file = f"{encoder.replace('_reg', '_reg4')}_pretrain.pth"
    published = cfg.backbone_weights or Path(torch.hub.get_dir()) / "checkpoints" / file
    if not cfg.backbone_weights and not published.exists():
        if cfg.allow_random_backbone:
            say("all weights are random: no init, no backbone_weights")
            return
        if "embed_dim" in (encoder_section(cfg.model).get("encoder_options") or {}):
            remedy = "give --init with a MoGe checkpoint, or --allow_random_backbone"
            raise ValueError(f"{encoder} of this size would start from random weights: {remedy}")
        size, words = ENCODERS[encoder.removeprefix("dinov2_")[:4]]
        registers = "-with-registers" if encoder.endswith("_reg") else ""
        file = f"facebook/dinov2{registers}-{size}/model.safetensors"
        published = hub.fetch(Network("encoder", file, words, "Apache-2.0"), "backbone_weights")
    fit_weights(model.backbone, read_encoder(published), allow=["mask_token"], origin=published)
    say(f"encoder: {published}")


def load_weights(model: MoGe, name: str | Path, section: dict, allow: list[str]) -> list[str]:
    """Load weights to train on from. Returns lines for the log. allow: see `fit_weights`."""
    weights, about = read_network(name)
    lines = [f"weights from {name}"]
    stored = about.get("config") or about.get("model_config") or section  # a file may lack them
    if kind_and_arguments(stored)[0] is not type(model) and not allow:
        fault = f"{name} is not a MoGe {model.version}, which the section `model` describes"
        remedy = "set no key of `model`, or give the config that it was trained with"
        raise ValueError(f"{fault}: {remedy}")
    for line in config.diff(all_arguments(stored), all_arguments(section)):
        lines.append(f"WARNING: its model differs from the config's: {line}")
    return lines + fit_weights(model, weights, allow, origin=name)


def arguments_of(about: dict, name: str | Path) -> dict:
    """The model's arguments among what else a file of weights holds."""
    if "config" in about:
        return about["config"]
    if "model_config" in about:  # published, with names that the official code has left behind
        kind, arguments = kind_and_arguments(about["model_config"])
        known = inspect.signature(kind).parameters
        return {key: value for key, value in arguments.items() if key in known}
    raise ValueError(f"{name} is no MoGe checkpoint: name its arguments in the config's `model`")


def all_arguments(section: dict) -> dict:
    """The arguments of a section `model`, with the defaults of those that it leaves out."""
    kind, given = kind_and_arguments(section)
    full = {}
    for name, parameter in inspect.signature(kind).parameters.items():
        value = given.get(name, parameter.default)
        full[name] = list(value) if isinstance(value, tuple) else value
    return full


def adopt_encoder(cfg, saved: dict | None, say: Callable[[str], None]) -> None:
    """Give the encoder its published size if `backbone_weights` have it, or those of the checkpoint
    `saved`, even if `encoder_options` name another, as in configs/tiny.yaml.
    """
    section = encoder_section(cfg.model)
    options = section.get("encoder_options") or {}
    name = section.get("backbone") or section.encoder
    if "embed_dim" not in options:
        return
    published = SIZES[name.removeprefix("dinov2_")[:4]]["embed_dim"]
    if saved:
        stored = encoder_section(arguments_of(saved[""], "the checkpoint"))
        width = (stored.get("encoder_options") or {}).get("embed_dim", published)
    else:
        width = len(read_encoder(cfg.backbone_weights).get("norm.weight", ()))
    if width == published != options["embed_dim"]:
        kept = options.keys() - SIZES_OF_ENCODERS
        section.encoder_options = {key: options[key] for key in kept}
        say(f"{name} has its published size, as its weights, not that of model.encoder_options")


def encoder_section(section: dict) -> dict:
    """Where a config's section `model` describes the encoder: version 2 has a section for it."""
    return section["encoder"] if isinstance(section["encoder"], dict) else section


def read_encoder(name: str | Path) -> dict[str, Tensor]:
    """Weights of DINOv2: the published files, those of `transformers` and timm."""
    return published_names(read_weights(name)[0])
