"""PyTorch 2.4's fused CUDA optimizers need gradients with exactly the strides of their weights."""

import importlib

import pytest
import torch
from torch import nn

from common.state import StepGuard


def test_an_old_fused_optimizer_gets_gradients_with_the_strides_of_their_weights(monkeypatch):
    monkeypatch.setattr(torch, "__version__", type(torch.__version__)("2.4.0"))
    conv = nn.Conv2d(4, 3, 1)
    grad = torch.randn(3, 1, 1, 4).permute(0, 3, 1, 2)
    conv.weight.grad = grad
    optimizer = torch.optim.AdamW(conv.parameters(), fused=True)
    monkeypatch.setattr("signal.signal", lambda *_: None)
    StepGuard(conv).check(optimizer, torch.ones(()), torch.ones(()), "step 0")
    assert conv.weight.grad.stride() == conv.weight.stride() != grad.stride()
    assert torch.equal(conv.weight.grad, grad)


@pytest.mark.parametrize("system", ["stereo", "moge", "mvdiff"])
def test_plain_py_matches_the_strides_too(system, monkeypatch):
    plain = importlib.import_module(f"{system}.plain")
    net = nn.Sequential(nn.Conv2d(4, 3, 1), nn.BatchNorm2d(3))
    weight = net[0].weight
    optimizer = torch.optim.AdamW(net.parameters(), fused=True)

    def compute_loss(*_):
        weight.grad = torch.zeros(3, 1, 1, 4).permute(0, 3, 1, 2)
        return weight.sum()

    monkeypatch.setattr(plain, "compute_loss", compute_loss)
    monkeypatch.setattr(torch, "__version__", type(torch.__version__)("2.4.0"))
    own = {"stereo": {}, "moge": {"step": 0}, "mvdiff": {"frozen": None}}[system]
    scaler, recipe = torch.GradScaler("cpu", enabled=False), {"grad_clip": 100.0}
    plain.train_step(net, optimizer=optimizer, scaler=scaler, batches=[{}], recipe=recipe, **own)
    assert weight.grad.stride() == weight.stride() and weight.grad.eq(1).all()
