"""common/borrowed.py: the scripts' way of loading gives the same model, which outlives its file."""

from importlib import import_module

import pytest
import torch
from systems import NAMES
from torch import nn
from torch.testing import assert_close

from common.borrowed import borrowing, move
from common.gpu import keeping_switches
from common.weights import NoRandomInit, fit_weights, mapping_files, read_weights, round_layers

CPU = torch.device("cpu")


def tensors_of(model) -> dict[str, torch.Tensor]:
    model = nn.ModuleList(model if isinstance(model, tuple) else [model])
    return dict(model.named_parameters()) | dict(model.named_buffers())


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("dtype", [None, torch.float16, torch.bfloat16])
def test_the_model_is_that_of_load_model(name, dtype):
    load_model = import_module(f"{name}.weights").load_model
    for_inference = import_module(f"{name}.speed").for_inference
    with borrowing():
        quick = load_model("small")
    assert any("loan" in vars(it) for it in tensors_of(quick).values())
    with keeping_switches():
        found = tensors_of(for_inference(quick, CPU, dtype))
        expected = tensors_of(for_inference(load_model("small"), CPU, dtype))
    assert_close(found, expected, rtol=0, atol=0, check_stride=True)
    assert not any("loan" in vars(it) for it in found.values())


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(64, 64), nn.LayerNorm(64), nn.Linear(64, 3))


def loaded(path, allow=()) -> nn.Module:
    """Its first layer is rounded."""
    with borrowing(), mapping_files():
        with NoRandomInit():
            model = network()
        fit_weights(model, read_weights(path)[0], allow)
    round_layers([model[0]], torch.bfloat16)
    return move(model, CPU)


CHANGES = {
    "zeros": lambda path: path.write_bytes(bytes(path.stat().st_size + 1)),
    "emptied": lambda path: path.write_bytes(b""),
    "deleted": lambda path: path.unlink(),
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
@pytest.mark.parametrize("stored", [torch.float32, torch.bfloat16])
def test_the_model_outlives_its_file(change, stored, tmp_path):
    original, x = network().to(stored), torch.randn(2, 64)
    torch.save(original.state_dict(), tmp_path / "model.pt")
    original.float()
    model = loaded(tmp_path / "model.pt")
    change(tmp_path / "model.pt")
    with torch.autocast("cpu", torch.bfloat16):
        assert_close(model(x), original(x), rtol=0, atol=0)
    original[0].bfloat16().float()
    assert_close(model(x), original(x), rtol=0, atol=0)


def test_a_layer_outside_autocast_gets_its_own_exact_weights(tmp_path):
    original, x = network(), torch.randn(2, 64)
    torch.save(original.state_dict(), tmp_path / "model.pt")
    model = loaded(tmp_path / "model.pt")
    assert_close(model(x), original(x), rtol=0, atol=0)
    CHANGES["zeros"](tmp_path / "model.pt")
    assert_close(model(x), original(x), rtol=0, atol=0)


def test_a_missing_weight_is_zero(tmp_path):
    torch.save(network()[:2].state_dict(), tmp_path / "model.pt")
    model = loaded(tmp_path / "model.pt", allow=["2"])
    assert not model[2].weight.any() and not model[2].bias.any()
