"""Checks that the installed torch supports the GPU, and manages process-wide torch settings."""

import os
import re
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import torch

from . import scope, system

DEVICES = "cpu, cuda, cuda:1 ..., or mps, which is untested; default: cuda if there is a GPU"
# They permit the fast paths that affect the whole process: see nets/graphs.py and nets/attend.py
VARIABLES = ("TRAINERS3D_CUDA_GRAPHS", "TRAINERS3D_CUDNN_ATTENTION")
DRIVER = "/proc/driver/nvidia/version"
_PIP = system.command(sys.executable, "-m", "pip")  # `make` does not activate the virtualenv
# Uninstall first, or pip keeps the installed build. torchvision must match the torch build
_REINSTALL = f"{_PIP} uninstall -y torch torchvision && {_PIP} install torch torchvision"
OLDER_TORCH = f"{_REINSTALL} --index-url https://download.pytorch.org/whl/cu126"


def check_gpu(device: torch.device) -> None:
    """Raises ValueError if torch has no kernels for the GPU. Warns if torch cannot see the GPU."""
    if device.type == "cpu" and os.environ.get("RANK", "0") == "0":
        tell_of_unused_gpu()
    if device.type == "cuda" and not torch.version.hip:
        name, capability = torch.cuda.get_device_name(), torch.cuda.get_device_capability()
        check_code(name, capability, torch.cuda.get_arch_list())


def check_code(name: str, capability: tuple[int, int], compiled: list[str]) -> None:
    """Raises ValueError if the installed torch has no kernels for the GPU's compute capability.

    compiled: torch's target architectures. For example, sm_80 covers capabilities 8.0 to 8.9, and
    compute_90 is PTX, which the driver also compiles for later GPUs.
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
    """Warns that torch runs on the CPU although an NVIDIA driver is installed."""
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
    """Returns the device for a name such as cpu, cuda:1 or mps. Raises ValueError if absent."""
    kind, _, number = name.partition(":")
    counts = {"cpu": 1, "cuda": 0, "mps": int(torch.backends.mps.is_available())}
    if kind == "cuda" and torch.cuda.is_available():
        counts["cuda"] = torch.cuda.device_count()
    if kind not in counts or not (number or "0").isdecimal():
        with suppress(RuntimeError):  # other device types that PyTorch knows, such as xpu
            return torch.device(name)
        raise ValueError(f"--device {name}: no such device: use cpu, cuda, cuda:1 or mps")
    if int(number or 0) >= counts[kind]:
        raise ValueError(f"--device {name}: device not available: use --device cpu")
    return torch.device(name)


def name_of(device: torch.device) -> str:
    """Returns a description of the device, such as "cuda:0, NVIDIA A100"."""
    if device.type == "cuda":
        return f"{device}, {torch.cuda.get_device_name(device)}"
    return str(device)


def configure_allocator() -> None:
    """Enables CUDA's expandable segments, which suit tensor sizes that change every step.

    Does nothing if the user has configured the allocator. The feature fails under WSL2 and does not
    exist on Windows, so it is only enabled on native Linux.
    """
    if system.IS_NATIVE_LINUX and "PYTORCH_ALLOC_CONF" not in os.environ:
        scope.set_variable("PYTORCH_CUDA_ALLOC_CONF", "expandable_segments:True")


def check_variables() -> None:
    """Raises ValueError if one of the VARIABLES is set to anything but 0 or 1."""
    for name in VARIABLES:
        if (value := os.environ.get(name, "1")) not in ("0", "1"):
            raise ValueError(f"{name}={value}: set this variable to 1 or 0, or unset it")


def describe_variables() -> str:
    return ", ".join(f"{name}={os.environ.get(name, 'unset')}" for name in VARIABLES)


def set_switches(has_process: bool) -> None:
    """Sets the switches with which every command begins on a GPU.

    has_process: no host program is there, whose threads and graphs the fast paths could disturb.
    """
    torch.backends.cuda.enable_cudnn_sdp(False)  # but where nets/attend.py chooses it
    set_tf32(False)  # until `dist.set_backend`, or a folder's speed.py
    if has_process:
        for name in VARIABLES:
            scope.set_variable(name, "1")


def set_tf32(allowed: bool, in_convolutions: bool = False) -> None:
    """Allows or forbids TF32 in float32 matrix multiplications and convolutions.

    in_convolutions: allow it there in any case, as PyTorch does by default.
    """
    # If the host program chose "high", setting only `allow_tf32` leaves a mixed state that
    # torch.compile cannot read
    torch.set_float32_matmul_precision("highest")
    torch.backends.cuda.matmul.allow_tf32 = allowed
    cudnn: Any = torch.backends.cudnn
    cudnn.allow_tf32 = allowed or in_convolutions
    # Otherwise convolutions and RNNs would inherit the host program's `fp32_precision`
    if hasattr(cudnn, "conv") and not (allowed or in_convolutions):
        cudnn.conv.fp32_precision = cudnn.rnn.fp32_precision = "ieee"


@contextmanager
def keeping_switches() -> Iterator[None]:
    """Restores PyTorch's global backend flags and RNG states when the block ends."""
    backends: Any = torch.backends
    gpus = range(torch.cuda.device_count()) if torch.cuda.is_initialized() else []
    with torch.random.fork_rng(gpus), _keeping_tf32(), ExitStack() as undo:
        undo.callback(setattr, backends.cudnn, "benchmark", backends.cudnn.benchmark)
        undo.callback(backends.cuda.enable_cudnn_sdp, backends.cuda.cudnn_sdp_enabled())
        undo.callback(torch.set_deterministic_debug_mode, torch.get_deterministic_debug_mode())
        yield


@contextmanager
def without_tf32() -> Iterator[None]:
    """Disables TF32 within the block, so that a training run matches eval.py."""
    with _keeping_tf32():
        set_tf32(False)
        yield


@contextmanager
def _keeping_tf32() -> Iterator[None]:
    backends: Any = torch.backends
    cudnn = backends.cudnn
    with ExitStack() as undo:
        if hasattr(cudnn, "conv"):  # restored last, because the legacy flags below overwrite these
            for part in (backends.cuda.matmul, backends.mkldnn.matmul, cudnn.conv, cudnn.rnn):
                undo.callback(setattr, part, "fp32_precision", part.fp32_precision)
        precision = "highest"
        allowed = True
        with suppress(RuntimeError):  # the legacy flags are unreadable once `fp32_precision` is set
            precision = torch.get_float32_matmul_precision()
        with suppress(RuntimeError):
            allowed = cudnn.allow_tf32
        undo.callback(torch.set_float32_matmul_precision, precision)
        undo.callback(setattr, cudnn, "allow_tf32", allowed)
        yield
