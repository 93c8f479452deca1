"""GPUs that torch has no code for, drivers that are too old, and the way to other machines."""

import shlex
import sys

import pytest
import torch

from common import dist, gpu

NEWEST = ["sm_75", "sm_80", "sm_86", "sm_90a", "sm_120", "compute_120"]


def test_a_card_without_code_is_refused_with_the_build_to_install():
    for capability in ((7, 5), (8, 0), (8, 9), (9, 0), (12, 1), (13, 0)):
        gpu.check_code("GPU", capability, NEWEST)
    with pytest.raises(
        ValueError, match=r"does not support Tesla V100 \(compute capability 7\.0\).*cu126"
    ):
        gpu.check_code("Tesla V100", (7, 0), NEWEST)


def test_the_advice_names_this_python_a_working_pair_of_packages_and_the_cpu():
    with pytest.raises(ValueError) as refusal:
        gpu.check_code("GTX 1080", (6, 1), NEWEST)
    removal, installation = map(shlex.split, str(refusal.value).split("`")[1].split("&&"))
    for words in (removal, installation):
        assert words[:3] == [sys.executable, "-m", "pip"]
        assert {"torch", "torchvision"} <= set(words)
    assert "CUDA_VISIBLE_DEVICES=" in str(refusal.value)


def test_a_driver_that_torch_cannot_use_is_told(tmp_path, capsys, monkeypatch):
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES")
    gpu.tell_of_unused_gpu(tmp_path / "none")
    assert capsys.readouterr().out == ""
    text = "NVRM version: NVIDIA UNIX x86_64 Kernel Module  470.57.02  2021"
    (tmp_path / "version").write_text(text)
    gpu.tell_of_unused_gpu(tmp_path / "version")
    said = capsys.readouterr().out
    assert "WARNING: running on the CPU" in said and "NVIDIA driver is version 470.57.02:" in said


@pytest.mark.parametrize(
    ("gpus", "own"), [("ab", True), ("aa", False), (["a", None], False), ([None, None], False)]
)
def test_nccl_is_for_ranks_with_a_gpu_each(gpus, own):
    """By the GPU's unique name, whatever number it has in its process."""
    store = torch.distributed.HashStore()
    store.set("gpu/1", gpus[1] or "none")
    assert dist.each_has_a_gpu(store, 0, 2, gpus[0]) == own


def test_the_interface_to_the_main_machine(tmp_path, monkeypatch):
    """By the narrowest route; this machine's own name may stand for 127.0.1.1."""
    routes = """Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT
        wifi0 00000000 0100A8C0 0003 0 0 600 00000000 0 0 0
        slow0 00000000 0100A8C0 0003 0 0 100 00000000 0 0 0
        slow0 0000000A 00000000 0001 0 0 100 000000FF 0 0 0
        fast0 0002010A 00000000 0001 0 0 100 00FFFFFF 0 0 0"""
    (tmp_path / "route").write_text(routes)
    monkeypatch.setattr(dist, "ROUTES", tmp_path / "route")
    assert dist.interface_to("10.1.2.9") == "fast0"
    assert dist.interface_to("10.1.3.9") == dist.interface_to("127.0.1.1") == "slow0"
    monkeypatch.setattr(dist, "ROUTES", tmp_path / "none")
    assert dist.interface_to("127.0.0.1") is None
