"""Networks on a pretrained encoder: their files, and features that are computed once."""

import json

import pytest
import torch
from safetensors.torch import load_file

from common import pretrained
from common.config import read
from common.lora import add_lora, is_factor, merge
from common.weights import read_weights, write_small
from moge.weights import build

ENCODER = {"embed_dim": 32, "depth": 3, "num_heads": 2, "img_size": 28}


def tiny(checkpointing: str = "off", trained_blocks: int = 0):
    """A small MoGe-2 on a frozen encoder."""
    section = json.loads(json.dumps(read("moge/configs/base.yaml").model))
    section["encoder"]["intermediate_layers"] = [1, 2]
    section["encoder"]["encoder_options"] = ENCODER | {"trained_blocks": trained_blocks}
    return build(section, checkpointing=checkpointing), section


@pytest.mark.parametrize("trained", ["head", "last block", "LoRA"])
def test_a_file_lacks_what_the_encoder_has(tmp_path, monkeypatch, trained):
    torch.manual_seed(0)
    model, section = tiny(trained_blocks=int(trained == "last block"))
    published = {name: value.clone() for name, value in model.backbone.state_dict().items()}
    monkeypatch.setattr(pretrained, "encoder_weights", lambda: published)
    if trained == "LoRA":
        add_lora(model, 2, ["*backbone*"])
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data += 0.1 * torch.randn_like(parameter)
    torch.save({"model": model.state_dict(), "config": section}, tmp_path / "run.pt")
    write_small(tmp_path / "run.pt", tmp_path / "base.safetensors", "encoder.backbone.")

    stored = [it for it in load_file(tmp_path / "base.safetensors") if not is_factor(it)]
    blocks = {name.split(".")[3] for name in stored if name.startswith("encoder.backbone.")}
    assert blocks == ({"2"} if trained == "last block" else set())
    weights, about = read_weights(tmp_path / "base.safetensors")
    assert about["config"] == section
    rounding = 1e-3 if trained == "LoRA" else 1e-4
    for name, value in merge(model.state_dict()).items():
        assert torch.allclose(weights[name].float(), value, rtol=1e-3, atol=rounding), name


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
