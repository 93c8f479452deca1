"""Published encoders load into our networks, and compute there what they do elsewhere."""

import json
import re
import shutil
import sys
from importlib import import_module

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from repetitions import one_of
from runs import ROOT, checkpoint, same_end, script, section
from safetensors.torch import save_file
from systems import SYSTEMS, tiny_data

from common import hub, pretrained
from common.config import Config
from common.encoders import dinov2_sizes, load_encoder, timm_name
from common.pretrained import published_names
from lbm.model import LBM
from lbm.weights import load_resnet18
from moge.model import MoGeV1
from moge.nets.dinov2 import PLAIN, REGISTERS, DINOv2
from moge.nets.timm_vit import IMAGENET_MEAN, IMAGENET_STD, TimmViT
from moge.weights import adopt_encoder
from pi3 import train as pi3_train
from pi3 import weights as pi3_weights


@pytest.mark.expensive
def test_the_hub_has_the_encoder_of_the_included_networks(fetch):
    fetch(pretrained.ENCODER)
    weights = pretrained.encoder_weights()
    DINOv2().load_state_dict(weights)
    assert weights["pos_embed"].std() > 0.01


@pytest.mark.expensive
@torch.no_grad()
def test_a_published_encoder_gives_what_transformers_computes(fetch):
    from transformers import Dinov2Model  # takes 1.5 s

    name = "facebook/dinov2-small"
    model = MoGeV1(encoder="dinov2_vits14", dim_proj=32, dim_upsample=[32]).eval()
    load_encoder(model.backbone, fetch(name))
    theirs = Dinov2Model.from_pretrained(name, attn_implementation="sdpa").eval()
    image = torch.rand(1, 3, 518, 518)
    ours = model.backbone.forward_features(image)
    expected = theirs(image).last_hidden_state
    assert ours["x_norm_clstoken"].equal(expected[:, 0])
    assert ours["x_norm_patchtokens"].equal(expected[:, 1:])


def test_a_config_with_a_smaller_encoder_takes_published_weights(fetch):
    """configs/tiny.yaml narrows it; other options, such as `trained_blocks`, stay."""
    name = fetch("facebook/dinov2-small")
    options = {"embed_dim": 192, "depth": 6, "num_heads": 3, "trained_blocks": 2}
    model = {"encoder": "dinov2_vits14", "encoder_options": options}
    cfg = Config({"model": model, "backbone_weights": name})
    lines = []
    adopt_encoder(cfg, lines.append)
    assert "published size" in lines[0]
    assert cfg.model.encoder_options == {"trained_blocks": 2}


@pytest.mark.parametrize("gated", [False, True])
@pytest.mark.parametrize("registers", [False, True])
@torch.no_grad()
def test_every_kind_of_encoder_is_read(registers, gated):
    """With and without registers, with both MLPs, from `transformers` and from timm."""
    from transformers import Dinov2Config, Dinov2Model, Dinov2WithRegistersConfig
    from transformers import Dinov2WithRegistersModel

    torch.manual_seed(0)
    sizes = {"hidden_size": 24, "num_hidden_layers": 2, "num_attention_heads": 2}
    sizes |= {"image_size": 56, "patch_size": 14, "use_swiglu_ffn": gated}
    theirs = Dinov2Model(Dinov2Config(**sizes))
    if registers:
        theirs = Dinov2WithRegistersModel(Dinov2WithRegistersConfig(**sizes))
    theirs.eval()
    options = REGISTERS if registers else PLAIN
    ffn = "swiglufused" if gated else "mlp"
    ours = DINOv2(56, 14, 24, 2, 2, **options | {"ffn_layer": ffn}).eval()
    weights = published_names(theirs.state_dict())
    ours.load_state_dict(weights)
    image = torch.rand(1, 3, 56, 56)
    expected = theirs(image).last_hidden_state[:, 0]
    torch.testing.assert_close(ours(image), expected, atol=1e-5, rtol=1e-5)

    timm = {name: value for name, value in weights.items() if name != "mask_token"}
    for name in list(timm):
        new = name.replace("w12", "fc1").replace("w3", "fc2")
        timm[new.replace("register_tokens", "reg_token")] = timm.pop(name)
    if registers:  # the class token's place is added to it
        timm["cls_token"] = timm["cls_token"] + timm["pos_embed"][:, :1]
        timm["pos_embed"] = timm["pos_embed"][:, 1:]
    ours.load_state_dict(published_names(timm), strict=False)
    torch.testing.assert_close(ours(image), expected, atol=1e-5, rtol=1e-5)


def test_a_published_backbone_goes_into_lbm(fetch):
    model = LBM(input_size=(64, 64))
    before = model.backbone.layer3[0].conv1.weight.clone()
    load_resnet18(model, fetch("timm/resnet18.a1_in1k"))
    assert not model.backbone.layer3[0].conv1.weight.equal(before)


# ------------------------------------------------------------- another encoder, with random weights

COMMANDS = re.findall(r"^python \w+/train.py .*", section("fine-tuning", "Another encoder"), re.M)
# The manual shows each system with one kind of encoder. These have the other kind
CROSSED = [
    COMMANDS[0].replace("facebook/dinov2-base", "timm/vit_small_patch16_dinov3"),
    COMMANDS[1].replace("timm/vit_small_patch16_dinov3", "facebook/dinov2-base"),
]
SHORT = {"max_steps": 1, "workers": 0, "save_every": 1}
DINOV3 = "vit_small_patch16_dinov3"


def write_dinov2(folder, registers=0, **sizes):
    """A small DINOv2 of `transformers`, with 2 heads: neither the configs nor a guess have that."""
    import transformers

    sizes = {"hidden_size": 24, "num_hidden_layers": 3, "num_attention_heads": 2} | sizes
    kind = "Dinov2WithRegisters" if registers else "Dinov2"
    if registers:
        sizes["num_register_tokens"] = registers
    torch.manual_seed(0)
    config = getattr(transformers, f"{kind}Config")(image_size=56, patch_size=14, **sizes)
    config.initializer_range = 0.3  # so that attention matters
    model = getattr(transformers, f"{kind}Model")(config).eval()
    model.save_pretrained(folder)
    return model


@pytest.fixture
def small_dinov3(monkeypatch):
    """timm builds every network with two narrow blocks."""
    import timm

    create = timm.create_model
    small = lambda name, **options: create(name, embed_dim=32, depth=2, num_heads=2, **options)
    monkeypatch.setattr(timm, "create_model", small)
    return small(DINOV3)


@pytest.mark.expensive
@pytest.mark.parametrize("command", one_of(COMMANDS + CROSSED, *COMMANDS))
def test_a_run_resumes_infers_and_evaluates(
    command, small_dinov3, tmp_path, tmp_path_factory, monkeypatch
):
    _, path, _, _, *typed, _, _workspace = command.split()
    name = path.split("/")[0]
    source = tmp_path / "hub"
    if "timm/" in command:
        source.mkdir()
        save_file(small_dinov3.state_dict(), source / "model.safetensors")
        first = small_dinov3.patch_embed.proj.weight
    else:
        first = write_dinov2(source).embeddings.patch_embeddings.projection.weight
    asked = []

    def download(name, files=hub.FILES, by_path=True):
        asked.append(name)
        path = source / ("config.json" if name.endswith("config.json") else files[0])
        if not path.exists():
            raise FileNotFoundError(name)
        return path

    monkeypatch.setattr(hub, "download", download)
    data = tiny_data(tmp_path_factory, name)
    run = tmp_path / "run"
    train = lambda run, steps: script(
        *SYSTEMS[name].words(data, run, SHORT, {"max_steps": steps}), *typed
    )
    assert "no gradient reaches" not in train(tmp_path / "straight", 2)
    train(run, 1)
    assert "timm/" not in command or f"timm/{DINOV3}.lvd1689m" in asked
    weights = checkpoint(run, 1)["model"]
    (loaded,) = [value for key, value in weights.items() if "patch_embed.proj.weight" in key]
    torch.testing.assert_close(loaded, first, atol=1e-4, rtol=0)

    shutil.rmtree(source)
    assert "resumed at step 1" in train(run, 2)
    same_end(run, tmp_path / "straight", 2)
    image = np.zeros((30, 40, 3), np.uint8)
    model = import_module(f"{name}.weights").load_model(run)
    assert model.infer(image if name == "moge" else [image, image])["points"].shape[-1] == 3
    words = {"moge": [data, "--limit", 1, "--no_check"]}
    words["pi3"] = [data / "val", "--kind", "tartanair", "--metrics", "pose"]
    scores = tmp_path / "scores.json"
    script(f"{name}/eval.py", "--checkpoint", run, "--out", scores, "--data", *words[name])
    assert json.loads(scores.read_text())


@pytest.mark.parametrize(
    "sizes", [{}, {"registers": 2, "mlp_ratio": 2}, {"registers": 4, "use_swiglu_ffn": True}]
)
@torch.no_grad()
def test_pi3_computes_what_transformers_does(sizes, tmp_path):
    theirs = write_dinov2(tmp_path, **sizes)
    words = ["--config", f"{ROOT}/pi3/configs/tiny.yaml", f"encoder_weights={tmp_path}"]
    cfg = pi3_train.parse([*words, "model.enc_heads=16"])
    lines = []
    pi3_weights.adopt_encoder(cfg, lines.append)
    assert "enc_heads 2" in lines[0]
    model = pi3_weights.network_of_run(cfg)
    pi3_weights.initial_weights(model, cfg)
    image = torch.rand(1, 3, 42, 70)
    expected = theirs(image).last_hidden_state[:, -15:]
    ours = model.encoder.forward_features(image)["x_norm_patchtokens"]
    torch.testing.assert_close(ours, expected, atol=1e-4, rtol=1e-4)


def test_heads_without_a_config_file(tmp_path):
    def heads(width: int, heads_of: dict) -> tuple[int, bool]:
        torch.save(DINOv2(28, 14, width, 1, 1).state_dict(), tmp_path / "file.pth")
        lines = []
        return dinov2_sizes(tmp_path / "file.pth", heads_of, lines.append)["num_heads"], bool(lines)

    assert heads(384, {1024: 16}) == (6, False)
    assert heads(384, {384: 12}) == (12, True)  # as set, with a warning
    assert heads(48, {48: 3}) == (3, False)
    assert heads(128, {}) == (2, True)  # a guess


def test_moge_2_follows_the_width_and_depth(tmp_path):
    write_dinov2(tmp_path, registers=4, num_hidden_layers=6)
    encoder = {"backbone": "dinov2_vitl14", "intermediate_layers": [11, 23]}
    model = {"encoder": encoder, "scale_head": {"dims": [1024, 8, 1]}}
    cfg = Config({"model": model, "backbone_weights": tmp_path})
    adopt_encoder(cfg, print)
    assert cfg.model.encoder.intermediate_layers == [2, 5]
    assert cfg.model.encoder.backbone.endswith("_reg") and cfg.model.scale_head.dims == [24, 8, 1]


@pytest.mark.parametrize("network", ["test_vit", "vit_base_patch16_siglip_224", DINOV3])
@torch.no_grad()
def test_timm_sees_its_own_patches_and_colours(network, small_dinov3, tmp_path):
    import timm

    theirs = timm.create_model(network, dynamic_img_size=True).eval()
    save_file(theirs.state_dict(), tmp_path / "model.safetensors")
    colours = {"mean": [0.1, 0.2, 0.3], "std": [0.5, 0.5, 0.5]}
    about = {"architecture": network, "pretrained_cfg": colours}
    (tmp_path / "config.json").write_text(json.dumps(about))
    ours = TimmViT(timm_name(tmp_path)).eval()
    load_encoder(ours, tmp_path)
    column = lambda values: torch.tensor(values).view(3, 1, 1)
    image = torch.rand(1, 3, 28, 42)
    found = ours.forward_features((image - column(IMAGENET_MEAN)) / column(IMAGENET_STD))
    larger = F.interpolate(image, (32, 48), mode="bicubic", antialias=True)
    expected = theirs.forward_features((larger - column(colours["mean"])) / 0.5)[:, -6:]
    torch.testing.assert_close(found["x_norm_patchtokens"], expected, atol=1e-4, rtol=1e-4)
    assert not [name for name, _ in ours.named_parameters() if "head" in name or "pool" in name]


def test_what_timm_cannot_give_is_one_line(monkeypatch):
    assert timm_name("timm/vit_small_patch14_reg4_dinov2.lvd142m") is None  # nets/dinov2.py has it
    with pytest.raises(ValueError, match=r"test_resnet.*transformer"):
        TimmViT("timm/test_resnet")
    with pytest.raises(ValueError, match="timm/vit_of_mine: Unknown model"):
        TimmViT("timm/vit_of_mine")
    monkeypatch.setitem(sys.modules, "timm", None)
    with pytest.raises(ValueError, match="pip install timm"):
        TimmViT("timm/test_vit")
