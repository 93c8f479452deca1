"""Whether the installed torch can use this machine's GPU, and its settings for a whole process."""

import os
import re
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import torch

from . import scope, shell, system

DEVICES = "cpu, cuda, cuda:1 ..., or mps, which is untested; default: cuda if there is a GPU"
DRIVER = "/proc/driver/nvidia/version"
_PIP = shell.command(sys.executable, "-m", "pip")  # make does not activate its environment
# pip would keep any installed build, and torchvision imports only beside the matching one
_REINSTALL = f"{_PIP} uninstall -y torch torchvision && {_PIP} install torch torchvision"
OLDER_TORCH = f"{_REINSTALL} --index-url https://download.pytorch.org/whl/cu126"


def check_gpu(device: torch.device) -> None:
    """ValueError for a GPU that torch has no code for; a warning of one that it cannot use."""
    if device.type == "cpu" and os.environ.get("RANK", "0") == "0":
        tell_of_unused_gpu()
    if device.type == "cuda" and not torch.version.hip:
        name, capability = torch.cuda.get_device_name(), torch.cuda.get_device_capability()
        check_code(name, capability, torch.cuda.get_arch_list())


def check_code(name: str, capability: tuple[int, int], compiled: list[str]) -> None:
    """ValueError where the installed torch has no code for a GPU. compiled: names such as sm_80,
    for the capabilities 8.0 to 8.9, and compute_90, which the driver translates for later ones.
    """
    newest = (0, 0)
    for target in compiled:
        kind, number = target.split("_")
        least = divmod(int(re.match(r"\d+", number)[0]), 10)
        if least <= capability and (kind == "compute" or least[0] == capability[0]):
            return
        newest = max(newest, least)
    gpu = f"{name} (compute capability {capability[0]}.{capability[1]})"
    remedy = f"install a build that does, such as `{OLDER_TORCH}`"
    if capability > min(newest, (9, 0)):  # the build for CUDA 12.6 ends at sm_90
        remedy = f"install a newer build, for CUDA 12.8 or later: `{_REINSTALL}`"
    remedy += ", or use the CPU by setting CUDA_VISIBLE_DEVICES= (empty)"
    raise ValueError(f"torch {torch.__version__} does not support {gpu}: {remedy}")


def tell_of_unused_gpu(driver: str = DRIVER) -> None:
    """Warn where there is an NVIDIA driver, and torch cannot use it."""
    if not os.path.exists(driver) or os.environ.get("CUDA_VISIBLE_DEVICES") == "":
        return
    version = re.search(r"\d+\.\d+[.\d]*", Path(driver).read_text(encoding="utf-8"))
    build = f"is built for CUDA {torch.version.cuda}" if torch.version.cuda else "is CPU-only"
    print(
        f"WARNING: running on the CPU because torch {torch.__version__} finds no GPU. It {build}, "
        f"and the NVIDIA driver is version {version[0] if version else 'unknown'}: update the "
        f"driver, or install another build, such as `{OLDER_TORCH}`",
        flush=True,
    )


def named_device(name: str) -> torch.device:
    """The device of a name such as cpu, cuda:1 or mps. ValueError where this machine has none."""
    kind, _, number = name.partition(":")
    counts = {"cpu": 1, "cuda": 0, "mps": int(torch.backends.mps.is_available())}
    if kind == "cuda" and torch.cuda.is_available():
        counts["cuda"] = torch.cuda.device_count()
    if kind not in counts or not (number or "0").isdecimal():
        with suppress(RuntimeError):  # others that PyTorch knows, such as xpu
            return torch.device(name)
        raise ValueError(f"--device {name}: no such device: use cpu, cuda, cuda:1 or mps")
    if int(number or 0) >= counts[kind]:
        raise ValueError(f"--device {name}: device not available: use --device cpu")
    return torch.device(name)


def name_of(device: torch.device) -> str:
    """Such as "cuda:0, NVIDIA A100"."""
    if device.type == "cuda":
        return f"{device}, {torch.cuda.get_device_name(device)}"
    return str(device)


def configure_allocator() -> None:
    """Let CUDA's memory grow with sizes that change every step, unless the user has chosen. Under
    WSL2 that fails, and Windows lacks it.
    """
    if system.IS_NATIVE_LINUX and "PYTORCH_ALLOC_CONF" not in os.environ:
        scope.set_variable("PYTORCH_CUDA_ALLOC_CONF", "expandable_segments:True")


def set_tf32(allowed: bool) -> None:
    """Whether float32 products and convolutions may round to TF32. By PyTorch's default, only the
    convolutions do.
    """
    # After a program's "high", `allow_tf32` alone leaves a mix that torch.compile cannot read
    torch.set_float32_matmul_precision("highest")
    torch.backends.cuda.matmul.allow_tf32 = allowed
    _set_cudnn_tf32(allowed)


def _set_cudnn_tf32(allowed: bool) -> None:
    cudnn: Any = torch.backends.cudnn
    cudnn.allow_tf32 = allowed
    if hasattr(cudnn, "conv") and not allowed:  # else they follow a program's `fp32_precision`
        cudnn.conv.fp32_precision = cudnn.rnn.fp32_precision = "ieee"


@contextmanager
def keeping_switches() -> Iterator[None]:
    """After the block, PyTorch's switches and random generators are as they were before it."""
    backends: Any = torch.backends
    cudnn = backends.cudnn
    gpus = range(torch.cuda.device_count()) if torch.cuda.is_initialized() else []
    with torch.random.fork_rng(gpus), ExitStack() as undo:
        undo.callback(setattr, cudnn, "benchmark", cudnn.benchmark)
        undo.callback(backends.cuda.enable_cudnn_sdp, backends.cuda.cudnn_sdp_enabled())
        undo.callback(torch.set_deterministic_debug_mode, torch.get_deterministic_debug_mode())
        if hasattr(cudnn, "conv"):  # the older switches below set these, so they are restored last
            for part in (backends.cuda.matmul, backends.mkldnn.matmul, cudnn.conv, cudnn.rnn):
                undo.callback(setattr, part, "fp32_precision", part.fp32_precision)
        precision = "highest"
        allowed = True
        with suppress(RuntimeError):  # they cannot be read once a program has set the newer ones
            precision = torch.get_float32_matmul_precision()
        with suppress(RuntimeError):
            allowed = cudnn.allow_tf32
        undo.callback(torch.set_float32_matmul_precision, precision)
        undo.callback(setattr, cudnn, "allow_tf32", allowed)
        yield


@contextmanager
def without_tf32() -> Iterator[None]:
    """Within a training, compute as eval.py and infer.py do."""
    matmul, cudnn = torch.backends.cuda.matmul, torch.backends.cudnn
    if hasattr(cudnn, "conv"):  # once a program has set these, reading `allow_tf32` is an error
        before = matmul.fp32_precision == "tf32", cudnn.conv.fp32_precision == "tf32"
    else:
        before = matmul.allow_tf32, cudnn.allow_tf32
    is_medium = False
    with suppress(RuntimeError):  # likewise
        is_medium = torch.get_float32_matmul_precision() == "medium"
    set_tf32(False)
    try:
        yield
    finally:
        matmul.allow_tf32 = before[0]
        _set_cudnn_tf32(before[1])
        if is_medium:
            torch.set_float32_matmul_precision("medium")
