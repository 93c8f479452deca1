"""The device on which an ONNX file runs, with a stand-in for onnxruntime-gpu."""

import sys
from importlib import import_module
from unittest.mock import MagicMock

import pytest
import torch

from common import dist
from common.tools.onnx import OnnxFile

CPU, CUDA = "CPUExecutionProvider", "CUDAExecutionProvider"


class Opened(BaseException):
    """Ends a script where onnxruntime is given its providers."""


@pytest.fixture
def runtime(tmp_path, monkeypatch):
    """A stand-in for onnxruntime-gpu, in a process whose current GPU is number 3."""

    def session(path, providers):
        raise Opened(*providers)

    runtime = MagicMock(get_available_providers=lambda: [CUDA, CPU], InferenceSession=session)
    monkeypatch.setitem(sys.modules, "onnxruntime", runtime)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "current_device", lambda: 3)
    (tmp_path / "model.onnx").touch()
    return runtime


INPUTS = {
    "lbm": ["demo/clip"],
    "stereo": ["demo/left.jpg", "demo/right.jpg"],
    "moge": ["demo/cup.jpg"],
    "pi3": ["demo/left.jpg", "demo/right.jpg"],
}


@pytest.mark.parametrize("name", INPUTS)
@pytest.mark.parametrize("device, index", [(None, 3), ("cuda", 3), ("cuda:1", 1), ("cpu", None)])
def test_an_onnx_file_runs_on_the_scripts_device(name, device, index, runtime, root, tmp_path):
    words = [*(root / it for it in INPUTS[name]), "--onnx", tmp_path / "model.onnx"]
    words += ["--out", tmp_path / "out", *(["--device", device] if device else [])]
    words += ["--no_video"] * (name == "lbm")
    with pytest.MonkeyPatch.context() as patch, pytest.raises(Opened) as opened:
        patch.setattr(sys, "argv", ["infer.py", *map(str, words)])
        patch.setattr(dist, "start", lambda chosen: torch.device("cpu"))
        import_module(f"{name}.infer").main()
    expected = (CPU,) if index is None else ((CUDA, {"device_id": index}), CPU)
    assert opened.value.args == expected


@pytest.mark.parametrize("gpu, providers", [(True, (CUDA, CPU)), (False, (CPU,))])
def test_onnxruntime_may_have_a_gpu_that_torch_lacks(
    gpu, providers, runtime, tmp_path, monkeypatch
):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    with pytest.raises(Opened) as opened:
        OnnxFile(tmp_path / "model.onnx", gpu)
    assert opened.value.args == providers


@pytest.mark.parametrize(
    "device, remedy", [(None, ""), ("cpu", ""), ("cuda:1", "onnxruntime-gpu"), ("mps", "only CUDA")]
)
def test_a_device_that_onnxruntime_lacks_is_named(device, remedy, runtime, tmp_path, capsys):
    runtime.get_available_providers = lambda: [CPU]
    with pytest.raises(Opened, match=f"^{CPU}$"):
        OnnxFile(tmp_path / "model.onnx", device=device)
    output = capsys.readouterr().out
    assert remedy in output and bool(output) == bool(remedy)
