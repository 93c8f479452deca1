"""GPUs that torch has no code for, drivers that are too old, and the allocator's settings."""

import os
import runpy
import shlex
import sys
from types import SimpleNamespace

import pytest

from common import dist, gpu

NEWEST = ["sm_75", "sm_80", "sm_86", "sm_90a", "sm_120", "compute_120"]


def test_a_card_without_code_is_refused_with_the_build_to_install():
    for capability in ((7, 5), (8, 0), (8, 9), (9, 0), (12, 1), (13, 0)):
        gpu.check_code("GPU", capability, NEWEST)
    with pytest.raises(ValueError, match=r"CUDA 12\.8 or later: `.* install torch torchvision`"):
        gpu.check_code("RTX 5090", (12, 0), ["sm_70", "sm_90"])
    with pytest.raises(ValueError, match=r"Tesla V100.*7\.0.*pip uninstall.*cu126") as refusal:
        gpu.check_code("Tesla V100", (7, 0), NEWEST)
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
    assert "WARNING" in said and "470.57.02" in said


@pytest.mark.parametrize(
    ("release", "setting"),
    [("6.8.0-generic", "expandable_segments:True"), ("5.15.1-microsoft-standard-WSL2", None)],
)
def test_expandable_segments_stay_off_under_wsl(release, setting, monkeypatch):
    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr("platform.release", lambda: release)
    monkeypatch.setattr(gpu, "system", SimpleNamespace(**runpy.run_path(gpu.system.__file__)))
    gpu.configure_allocator()
    assert os.environ.get("PYTORCH_CUDA_ALLOC_CONF") == setting


def test_memory_settings_of_the_user_count(monkeypatch):
    for name in ("PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_ALLOC_CONF"):
        monkeypatch.delenv(name, raising=False)
    dist.start()
    assert os.environ["PYTORCH_CUDA_ALLOC_CONF"] == "expandable_segments:True"
    monkeypatch.setenv("PYTORCH_CUDA_ALLOC_CONF", "max_split_size_mb:64")
    dist.start()
    assert os.environ["PYTORCH_CUDA_ALLOC_CONF"] == "max_split_size_mb:64"
