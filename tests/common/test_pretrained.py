"""Networks on a pretrained encoder: their files, and features that are computed once."""

import json

import pytest
import torch
from runs import generated
from safetensors.torch import load_file

from common import pretrained
from common.config import read
from common.lora import add_lora, is_factor, merge
from common.weights import read_weights, write_small
from moge.dataset import MoGeDataset
from moge.weights import build

ENCODER = {"embed_dim": 32, "depth": 3, "num_heads": 2, "img_size": 28}


def tiny(checkpointing: str = "off", trained_blocks: int = 0):
    """A small MoGe-2 on a frozen encoder."""
    section = json.loads(json.dumps(read("moge/configs/base.yaml").model))
    section["encoder"]["intermediate_layers"] = [1, 2]
    section["encoder"]["encoder_options"] = ENCODER | {"trained_blocks": trained_blocks}
    return build(section, checkpointing=checkpointing), section


@pytest.mark.parametrize("trained_blocks", [0, 1])
def test_a_file_lacks_what_the_encoder_has(tmp_path, monkeypatch, trained_blocks):
    torch.manual_seed(0)
    model, section = tiny(trained_blocks=trained_blocks)
    published = {name: value.clone() for name, value in model.backbone.state_dict().items()}
    monkeypatch.setattr(pretrained, "encoder_weights", lambda: published)
    with torch.no_grad():
        for parameter in model.parameters():
            if parameter.requires_grad:
                parameter += 0.1 * torch.randn_like(parameter)
    torch.save({"model": model.state_dict(), "config": section}, tmp_path / "run.pt")
    write_small(tmp_path / "run.pt", tmp_path / "base.safetensors", "encoder.backbone.")

    stored = load_file(tmp_path / "base.safetensors")
    blocks = {name.split(".")[3] for name in stored if name.startswith("encoder.backbone.")}
    assert blocks == {"2"} if trained_blocks else not blocks
    weights, about = read_weights(tmp_path / "base.safetensors")
    assert about["config"] == section
    for name, value in model.state_dict().items():
        assert torch.allclose(weights[name].float(), value, rtol=1e-3, atol=1e-4), name


def test_a_file_keeps_lora_factors_on_the_encoder_apart(tmp_path, monkeypatch):
    torch.manual_seed(0)
    model, section = tiny()
    published = {name: value.clone() for name, value in model.backbone.state_dict().items()}
    monkeypatch.setattr(pretrained, "encoder_weights", lambda: published)
    add_lora(model, 2, ["*backbone*"])
    for name, parameter in model.named_parameters():
        if is_factor(name):
            torch.nn.init.normal_(parameter, std=0.1)
    torch.save({"model": model.state_dict(), "config": section}, tmp_path / "run.pt")
    write_small(tmp_path / "run.pt", tmp_path / "base.safetensors", "encoder.backbone.")

    stored = load_file(tmp_path / "base.safetensors")
    assert all(is_factor(name) for name in stored if name.startswith("encoder.backbone."))
    weights, _ = read_weights(tmp_path / "base.safetensors")
    for name, value in merge(model.state_dict()).items():
        assert torch.allclose(weights[name].float(), value, rtol=1e-3, atol=1e-3), name


def test_features_of_a_frozen_encoder_are_computed_once(monkeypatch):
    torch.manual_seed(0)
    model, _ = tiny("features")
    images = torch.rand(3, 3, 42, 56)
    expected = model.eval()(images, 12)["points"]
    model.train()
    calls = []
    compute = model.backbone.get_intermediate_layers
    monkeypatch.setattr(
        model.backbone,
        "get_intermediate_layers",
        lambda x, *args, **kwargs: calls.append(len(x)) or compute(x, *args, **kwargs),
    )
    for chosen in ([0, 1], [1, 2], [2, 0, 1]):
        out = model(images[chosen], 12)["points"]
        assert torch.allclose(out, expected[chosen], rtol=0.01, atol=0.01)
    assert calls == [2, 1]


@pytest.mark.expensive
def test_views_repeat(tmp_path_factory):
    root = generated(tmp_path_factory, "moge", "--scenes", "4", "--val_scenes", "2")
    section = read("moge/configs/default.yaml").data | {
        "datasets": [{"path": str(root), "label_type": "synthetic"}],
        "samples": 3,
    }
    dataset = MoGeDataset(section, 0, normals=False)
    first = [dataset.read((position, 28, 28))["image"].tobytes() for position in range(3)]
    then = [dataset.read((position, 28, 28))["image"].tobytes() for position in range(3, 30)]
    assert len(set(first)) == 3 and set(then) == set(first)
