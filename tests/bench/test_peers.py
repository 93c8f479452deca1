"""bench/peers.py: comparisons with other packages, mostly with our own network on both sides."""

import json
import sys

import pytest
import torch
from runs import run
from torch import nn

from bench import peers


def side(scale: float = 1.0) -> peers.Side:
    torch.manual_seed(0)
    network = nn.Sequential(nn.Linear(64, 64), nn.GELU(), nn.Linear(64, 64))
    x = scale * torch.ones(32, 64)
    return peers.Side(network, lambda: network(x))


def test_equal_networks_are_timed():
    figures = peers.compare(side(), side(), torch.device("cpu"), rounds=3)
    for name in ("inference", "step"):
        median, low, high = figures[f"{name}_ratio"]
        assert 0 < low <= median <= high
    assert figures["difference"] == [0]
    # the loss's gradient and two activations at least, and the gradients of 8320 weights
    assert figures["step_gib"][0] * 2**30 > 4 * (3 * 32 * 64 + 8320)
    assert figures["step_memory_ratio"][0] >= 1  # their optimizer is not fused, and makes copies
    assert peers.row("equal", figures).count("|") == 8


def test_memory_of_a_selection_by_a_mask():
    values = torch.ones(1000)
    halves = torch.arange(1000) % 2 == 0
    size = peers.step_memory(lambda: values[halves], torch.device("cpu"))
    assert size == 2048  # 500 numbers, in blocks of 512 bytes


def test_other_outputs_are_not_timed():
    with pytest.raises(SystemExit, match="outputs differ by"):
        peers.compare(side(), side(scale=1.1), torch.device("cpu"), rounds=1)


def test_a_missing_package_is_named(monkeypatch, capsys):
    monkeypatch.setattr(peers, "find_spec", lambda name: None)
    monkeypatch.setattr(sys, "argv", ["peers.py", "unet"])
    peers.main()
    assert "| unet | diffusers " in capsys.readouterr().out


@pytest.mark.slow
def test_the_command(tmp_path):
    pytest.importorskip("transformers", minversion="5")
    run("bench/peers.py", "deform", "--rounds", 1, "--out", tmp_path / "peers.json")
    assert json.loads((tmp_path / "peers.json").read_text())["peers"]["deform"]["step_ratio"][0] > 0
