"""`load_model` of all five draws no random weights, and its model does not depend on the file."""

import shutil
from contextlib import nullcontext
from importlib import import_module

import pytest
import torch
from repetitions import repetition
from runs import ROOT, difference
from systems import NAMES, SYSTEMS
from torch import nn

from common.weights import NoRandomInit, read_weights


def tensors_of(model) -> dict[str, torch.Tensor]:
    """All parameters and buffers, including those that a checkpoint does not contain."""
    model = nn.ModuleList(model if isinstance(model, tuple) else [model])
    return dict(model.named_parameters()) | dict(model.named_buffers())


@pytest.mark.parametrize("name", NAMES)
def test_load_model_draws_no_random_weights_and_gives_the_same_model(name, monkeypatch):
    weights = import_module(f"{name}.weights")
    state = torch.get_rng_state()
    quick = tensors_of(weights.load_model("small"))
    assert torch.equal(torch.get_rng_state(), state)
    monkeypatch.setattr(weights, "NoRandomInit", nullcontext)
    torch.testing.assert_close(quick, tensors_of(weights.load_model("small")), rtol=0, atol=0)


def test_random_buffers_are_still_drawn():
    with NoRandomInit():
        layer = nn.Linear(4, 4)
        layer.register_buffer("projection", torch.empty(4).normal_(), persistent=False)
    assert not layer.weight.any() and layer.projection.all()


def state_of(model) -> dict:
    return (model if isinstance(model, nn.Module) else model.unet).state_dict()


def overwrite(path) -> None:
    """In place, which a mapped tensor would show. Truncating would end the process instead."""
    with open(path, "r+b") as file:
        file.write(bytes(path.stat().st_size))


FILES = [(system, "zip") for system in SYSTEMS] + [("moge", "legacy"), ("lbm", "safetensors")]


@pytest.mark.parametrize(
    "system, form", [*FILES, pytest.param("mvdiff", "safetensors", marks=repetition)]
)
def test_a_loaded_model_does_not_depend_on_its_file(system, form, tmp_path):
    small = ROOT / system / "small.safetensors"
    load = import_module(f"{system}.weights").load_model
    model = load("small")
    if form == "safetensors":
        path = shutil.copy(small, tmp_path / small.name)
    else:
        path = tmp_path / "model.pt"
        content = read_weights(small)[1] | {"model": state_of(model)}  # float32: needs no cast
        torch.save(content, path, _use_new_zipfile_serialization=form == "zip")
    if form == "legacy" and torch.__version__ >= "2.16":  # which refuses that format
        with pytest.raises(ValueError, match=r"model\.pt .* PyTorch 1\.5"):
            load(path)
    else:
        loaded = load("small", unet=path) if system == "mvdiff" else load(path)
        overwrite(path)
        assert not difference(state_of(loaded), state_of(model))


def test_weights_that_a_program_has_read_do_not_depend_on_their_file(tmp_path):
    import_module("lbm.weights").load_model("small")  # which maps files only while it runs
    torch.save({"weight": torch.ones(4096)}, tmp_path / "model.pt")
    weights, _ = read_weights(tmp_path / "model.pt")
    overwrite(tmp_path / "model.pt")
    assert weights["weight"].eq(1).all()
