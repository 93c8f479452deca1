"""A program that calls the scripts, as a notebook would, and checks what they leave behind.

python tests/support/host_program.py FUNCTION ARGUMENTS_AS_JSON
"""

import ctypes
import fcntl
import gc
import json
import multiprocessing
import os
import platform
import runpy
import signal
import sys
import threading
import warnings
import weakref
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from unittest import mock

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT))

import pytest
import torch
import torch._dynamo
import torch._functorch.config
from PIL import Image
from torch.optim import optimizer
from tqdm import tqdm

from common import dist

HANDLED = (signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGCHLD)


class Bug(Exception):
    pass


def maps_large_blocks() -> bool:
    """Whether glibc's malloc still takes a block from the system, to which `free` returns it."""
    if platform.libc_ver()[0] != "glibc":  # other allocators have no such setting to restore
        return False
    libc = ctypes.CDLL(None)
    libc.malloc.restype = ctypes.c_void_p
    block = libc.malloc(ctypes.c_size_t(2**30 + 2**28))  # above the threshold of the Makefile
    is_mapped = ctypes.c_size_t.from_address(block - 8).value & 2
    libc.free(ctypes.c_void_p(block))
    return bool(is_mapped)


def set_own_switches(has_new_tf32: bool = False) -> None:
    """Other settings than PyTorch's and the scripts'."""
    for number in HANDLED:
        signal.signal(number, lambda *_: None)
    os.environ.pop("CUBLAS_WORKSPACE_CONFIG", None)
    torch.manual_seed(1234)
    torch.backends.cudnn.benchmark = True
    if has_new_tf32:
        torch.backends.cuda.matmul.fp32_precision = "tf32"
        torch.backends.cudnn.conv.fp32_precision = "ieee"
    else:
        torch.set_float32_matmul_precision("medium")


def snapshot() -> dict:
    backends = torch.backends
    found = {
        "threads": set(threading.enumerate()),
        "children": multiprocessing.active_children(),
        "blocked": signal.pthread_sigmask(signal.SIG_BLOCK, []),
        "warnings": list(warnings.filters),
        "malloc": maps_large_blocks(),
        "pixels": Image.MAX_IMAGE_PIXELS,
        "tqdm": tqdm.monitor_interval,
        "deterministic": torch.get_deterministic_debug_mode(),
        "benchmark": backends.cudnn.benchmark,
        "cudnn attention": backends.cuda.cudnn_sdp_enabled(),
        "gradients": torch.is_grad_enabled(),
        "generator": hash(torch.get_rng_state().numpy().tobytes()),
        "dynamo": torch._dynamo.config.suppress_errors,
        "functorch": getattr(torch._functorch.config, "force_non_lazy_backward_lowering", None),
        "optimizer hooks": len(optimizer._global_optimizer_post_hooks),
    }
    found |= {number.name: signal.getsignal(number) for number in (*HANDLED, signal.SIGINT)}
    found |= {f"${name}": value for name, value in os.environ.items()}
    tf32 = {
        "precision": torch.get_float32_matmul_precision,
        "matmul": lambda: backends.cuda.matmul.allow_tf32,
        "cudnn": lambda: backends.cudnn.allow_tf32,
        "new matmul": lambda: backends.cuda.matmul.fp32_precision,
        "new mkldnn": lambda: backends.mkldnn.matmul.fp32_precision,
        "new conv": lambda: backends.cudnn.conv.fp32_precision,
        "new rnn": lambda: backends.cudnn.rnn.fp32_precision,
    }
    for name, read in tf32.items():
        try:
            found[name] = read()
        except (RuntimeError, AttributeError):  # both kinds were set, or PyTorch is older
            found[name] = "unreadable"
    if torch.cuda.is_initialized():
        found["GPU generator"] = torch.cuda.get_rng_state().tolist()
    return found


@contextmanager
def unchanged(case: str = ""):
    before = snapshot()
    yield
    after = snapshot()
    names = [name for name in before | after if before.get(name) != after.get(name)]
    changes = {name: (before.get(name), after.get(name)) for name in names}
    assert not changes, f"{case}: {changes}"


def call(words: list[str], folder: Path, way: str = "main") -> None:
    """Run a script, which writes {out} below the folder."""
    folder.mkdir(exist_ok=True)
    sys.argv = [word.replace("{out}", str(folder / "out")) for word in words]
    if way == "runpy":
        runpy.run_path(words[0], run_name="__main__")
    else:
        import_module(words[0].removesuffix(".py").replace("/", ".")).main()


@contextmanager
def watching(ending: str, is_training: bool):
    """Yields weak references to the parameters that were used. Unless the ending is "normal", it
    comes about in a network: in a training, after the first update.
    """
    used = []
    armed = [not is_training]

    call_module = torch.nn.Module.__call__

    def forward(module, *arguments, **options):  # with a hook, a closure would hold the module
        used.extend(map(weakref.ref, module.parameters(recurse=False)))
        if ending == "error" and armed[0] and used:
            raise Bug
        if ending == "ctrl_c" and armed[0] and used:
            armed[:] = [False, "pressed"]
            os.kill(os.getpid(), signal.SIGINT)
        return call_module(module, *arguments, **options)

    def arm(*_):
        armed[0] = len(armed) == 1

    calls = mock.patch.object(torch.nn.Module, "__call__", forward)
    with calls, optimizer.register_optimizer_step_pre_hook(arm):
        yield used


def gives_back(words: list[str], folder: str, cases: list[str], has_new_tf32: bool = False) -> None:
    """cases: each is a way to call the script, and its ending."""
    set_own_switches(has_new_tf32)
    is_training = words[0].endswith("train.py")
    for case in cases:
        way, ending = case.split()
        place = Path(folder, f"{way}_{ending}")
        kept = None  # as a notebook keeps the last exception
        with unchanged(case), watching(ending, is_training) as used:
            try:
                call(words, place, way)
            except (Bug, KeyboardInterrupt, SystemExit) as error:
                kept = error
        expected = {"normal": type(None), "error": Bug, "ctrl_c": KeyboardInterrupt}[ending]
        exits = words[0].endswith("infer.py") or (is_training and way == "runpy")
        if ending == "ctrl_c" and exits:
            assert isinstance(kept, SystemExit) and kept.code == 130, f"{case}: {kept!r}"
        else:
            assert isinstance(kept, expected), f"{case}: {kept!r}"
        for path in place.rglob("*lock*"):
            with open(path) as file:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        assert not [name for name in open_files() if name.startswith(str(place))], case
        if ending == "error":  # its traceback is for the debugger
            kept = None
            gc.collect()
        alive = sum(reference() is not None for reference in used)
        assert used and not alive, f"{case}: {alive} of {len(used)} parameters are in memory"


def open_files() -> list[str]:
    return [os.path.realpath(path) for path in Path("/proc/self/fd").iterdir()]


def gives_back_the_gpu(words: list[str], folder: str) -> None:
    torch.rand(2, device="cuda")
    choose = mock.patch.object(torch.cuda, "set_device", wraps=torch.cuda.set_device)
    empty = mock.patch.object(torch.cuda, "empty_cache", wraps=torch.cuda.empty_cache)
    with choose as chosen, empty as emptied:
        gives_back(words, folder, ["main normal"])
    assert [it.args for it in chosen.call_args_list] == [(torch.device("cuda:0"),), (0,)]
    assert emptied.called


def in_a_thread(words: list[str], folder: str) -> None:
    call(words, Path(folder, "main"))
    with unchanged():
        thread = threading.Thread(target=call, args=(words, Path(folder, "thread")))
        thread.start()
        thread.join()


def twice(words: list[str], folder: str, way: str) -> None:
    for name in ("first", "second"):
        call(words, Path(folder, name), way)
        assert threading.active_count() == 1, threading.enumerate()
    dist.finish()


def keeps_its_own_start(words: list[str], folder: str) -> None:
    torch.backends.cudnn.benchmark = True
    torch.use_deterministic_algorithms(True, warn_only=True)
    dist.start()
    assert "PYTORCH_CUDA_ALLOC_CONF" in os.environ and not maps_large_blocks()
    with unchanged():
        call(words, Path(folder))


def compiling() -> None:
    from common.compiling import report_failures

    @dist.command
    def main():
        report_failures(print)
        assert torch._dynamo.config.suppress_errors
        raise Bug

    with unchanged(), pytest.raises(Bug):
        main()


if __name__ == "__main__":
    globals()[sys.argv[1]](*json.loads(sys.argv[2]))
