"""What a process sets for its GPU: TF32, cuBLAS's workspace, an ONNX file's device, time-outs."""

import sys
from importlib import import_module
from unittest.mock import MagicMock

import pytest
import torch
from runs import run, script
from systems import SYSTEMS, tiny_data

from common import dist, gpu
from common.tools.onnx import OnnxFile

CPU, CUDA = "CPUExecutionProvider", "CUDAExecutionProvider"

START = """
import os, sys, torch
from common import dist
from common.config import Config

os.environ.pop("CUBLAS_WORKSPACE_CONFIG", None)
device = dist.start()
if sys.argv[1] == "True":
    dist.set_backend(Config({"amp": "off", "allow_tf32": None, "deterministic": True}), device)
print("tf32:", torch.backends.cuda.matmul.allow_tf32, torch.backends.cudnn.allow_tf32)
print("workspace:", os.environ.get("CUBLAS_WORKSPACE_CONFIG"))
"""


@pytest.mark.parametrize("deterministic, workspace", [(False, None), (True, ":4096:8")])
def test_a_script_starts_without_tf32(deterministic, workspace, root, tmp_path):
    (tmp_path / "start.py").write_text(START)
    output = run(tmp_path / "start.py", deterministic, gpu="h100", PYTHONPATH=str(root))
    assert "tf32: False False" in output and f"workspace: {workspace}" in output


@pytest.fixture(autouse=True)
def tf32_is_off_afterwards():
    yield
    gpu.set_tf32(False)


@pytest.mark.parametrize("products, convolutions", [(True, True), (False, True), (False, False)])
def test_tf32_is_restored(products, convolutions):
    matmul, cudnn = torch.backends.cuda.matmul, torch.backends.cudnn
    matmul.allow_tf32, cudnn.allow_tf32 = products, convolutions
    with gpu.without_tf32():
        assert not matmul.allow_tf32 and not cudnn.allow_tf32
    assert (matmul.allow_tf32, cudnn.allow_tf32) == (products, convolutions)


@pytest.mark.parametrize("precision", ["high", "medium"])
def test_a_program_may_set_the_precision_of_products(precision):
    torch.set_float32_matmul_precision(precision)
    with gpu.without_tf32():
        assert torch.get_float32_matmul_precision() == "highest"  # torch.compile reads it
    assert torch.get_float32_matmul_precision() == precision
    gpu.set_tf32(False)
    assert torch.get_float32_matmul_precision() == "highest"


@pytest.mark.torch_from("2.9")
def test_tf32_may_have_been_set_by_its_newer_name():
    matmul = torch.backends.cuda.matmul
    matmul.fp32_precision = "tf32"
    with gpu.without_tf32():
        assert matmul.fp32_precision != "tf32"
    assert matmul.fp32_precision == "tf32"


@pytest.mark.torch_from("2.9")
@pytest.mark.parametrize("owner", [torch.backends, torch.backends.cudnn])
def test_tf32_may_have_been_set_for_all_operations(owner):
    cudnn = torch.backends.cudnn
    precisions = lambda: {cudnn.conv.fp32_precision, cudnn.rnn.fp32_precision}
    cudnn.conv.fp32_precision = cudnn.rnn.fp32_precision = "none"  # they follow the owner
    owner.fp32_precision = "tf32"
    try:
        with gpu.without_tf32():
            assert precisions() == {"ieee"} and not cudnn.allow_tf32
            assert torch.backends.cuda.matmul.fp32_precision == "ieee"
        assert precisions() == {"tf32"}
        gpu.set_tf32(False)
        with gpu.without_tf32():
            pass
        assert precisions() == {"ieee"} and not cudnn.allow_tf32
    finally:
        owner.fp32_precision = "none"


@pytest.mark.expensive
@pytest.mark.parametrize("products", [False, True])
def test_only_the_steps_of_a_training_use_tf32(products, tmp_path, tmp_path_factory):
    """So eval.py repeats a validation."""
    seen = {True: set(), False: set()}

    def note(module: torch.nn.Module, _) -> None:
        if isinstance(module, torch.nn.Linear):
            switches = torch.backends.cuda.matmul.allow_tf32, torch.backends.cudnn.allow_tf32
            seen[torch.is_grad_enabled()].add(switches)

    system = SYSTEMS["lbm"]
    options = {"amp": "bf16", "allow_tf32": "true" if products else "null", "workers": 0}
    options |= {"max_steps": 2, "validate_every": 1}
    words = system.words(tiny_data(tmp_path_factory, "lbm"), tmp_path, system.validate, options)
    with torch.nn.modules.module.register_module_forward_pre_hook(note):
        script(*words)
    assert seen == {True: {(products, True)}, False: {(False, False)}}


# ------------------------------------------------------------------------------ ONNX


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
    with pytest.MonkeyPatch.context() as patch, pytest.raises(Opened) as opened:
        patch.setattr(sys, "argv", ["infer.py", *map(str, words)])
        patch.setattr(dist, "start", lambda chosen: torch.device("cpu"))
        import_module(f"{name}.infer").main()
    expected = (CPU,) if index is None else ((CUDA, {"device_id": index}), CPU)
    assert opened.value.args == expected


@pytest.mark.parametrize(
    "device, remedy", [(None, ""), ("cpu", ""), ("cuda:1", "onnxruntime-gpu"), ("mps", "only CUDA")]
)
def test_a_device_that_onnxruntime_lacks_is_named(device, remedy, runtime, tmp_path, capsys):
    runtime.get_available_providers = lambda: [CPU]
    with pytest.raises(Opened, match=f"^{CPU}$"):
        OnnxFile(tmp_path / "model.onnx", device=device)
    output = capsys.readouterr().out
    assert remedy in output and bool(output) == bool(remedy)


# ------------------------------------------------------------------------------ several machines

MESH = """
import os, torch
from common import dist

device = dist.start(5000)
os.environ["LOCAL_WORLD_SIZE"] = "2"
mesh = dist.machines(device)
for name in mesh.mesh_dim_names:
    group = mesh.get_group(name)
    seconds = group._get_backend(device).options._timeout.total_seconds()
    ranks = torch.distributed.get_process_group_ranks(group)
    print(f"{dist.rank()} {name} {ranks} {seconds:.0f}\\n", end="", flush=True)
dist.finish()
"""


@pytest.mark.expensive
@pytest.mark.torch_from("2.10")
def test_the_groups_of_fsdp_wait_as_long_as_the_default_group(root, tmp_path):
    (tmp_path / "mesh.py").write_text(MESH)
    output = run(tmp_path / "mesh.py", ranks=4, PYTHONPATH=str(root))
    seconds = f"{dist.GROUP_TIMEOUT.total_seconds():.0f}"
    assert f"1 machine [1, 3] {seconds}" in output and f"2 rank [2, 3] {seconds}" in output
