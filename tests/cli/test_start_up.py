"""Work that is skipped at start-up: random weights in `load_model`, and torch in `synth`."""

import subprocess
import sys
from contextlib import nullcontext
from importlib import import_module

import pytest
import torch
from runs import ROOT
from systems import NAMES
from torch import nn

from common.weights import NoRandomInit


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


@pytest.mark.expensive
def test_synth_writes_scenes_without_importing_torch(tmp_path):
    words = ["moge", str(tmp_path), "--scenes", "1", "--val_scenes", "0", "--size", "16x16"]
    code = f"import sys; from synth.__main__ import main; main({words}); print(*sys.modules)"
    imported = subprocess.check_output([sys.executable, "-c", code], cwd=ROOT, text=True).split()
    assert "synth.rooms.scenes" in imported and "torch" not in imported
    assert list(tmp_path.rglob("depth.png"))
