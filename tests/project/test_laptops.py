"""What keeps Windows and macOS working, as far as Linux can show it. `make test-windows` runs
Windows' own Python.
"""

import ast
import math
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import runs
import torch
from repetitions import long_only, one_of
from runs import QUICK_START, ROOT
from systems import NAMES, SYSTEMS, tiny_data

from common import data, dist, errors, memory, system
from common.files.frames import result_names
from moge import eval as moge_eval
from moge.baselines import constant_plane

PRODUCT = ("common", "synth", "demo", "lbm", "stereo", "moge", "pi3", "mvdiff")
SOURCES = [path for folder in PRODUCT for path in sorted((ROOT / folder).rglob("*.py"))]

WITHOUT_POSIX = """
import os, runpy, signal, sys
import torch, torchvision  # which ask for the system themselves

sys.modules.update(dict.fromkeys(["fcntl", "resource", "pwd", "grp", "termios"]))
for name in ("SIGUSR1", "SIGCHLD", "SIGKILL", "pthread_sigmask"):
    delattr(signal, name)
for name in ("fork", "setsid", "getuid", "killpg"):
    delattr(os, name)
for script in sys.argv[1:]:
    sys.argv = [script, "--help"]
    sys.path[0] = os.getcwd()
    try:
        runpy.run_path(script, run_name="__main__")
    except SystemExit as end:
        assert not end.code, script
print("can fork:", sys.modules["common.system"].CAN_FORK)
"""


@pytest.mark.expensive
def test_every_script_starts_without_what_only_posix_has():
    is_script = lambda path: re.search(r"^if __name__ == .__main__.:\n.*main", text_of(path), re.M)
    scripts = [path for path in SOURCES if is_script(path) and path.name != "__main__.py"]
    assert len(scripts) >= 35
    command = [sys.executable, "-c", QUICK_START + WITHOUT_POSIX, *scripts]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, encoding="utf-8")
    assert done.returncode == 0 and "can fork: False" in done.stdout, done.stderr[-3000:]


def text_of(path: Path) -> str:
    return path.read_text(encoding="utf-8")


@pytest.mark.rule
def test_only_one_module_asks_for_the_system():
    asks = re.compile(r"sys\.platform|os\.name\b|import (fcntl|resource|msvcrt)|cv2\.imread\(")
    found = [path.relative_to(ROOT).as_posix() for path in SOURCES if asks.search(text_of(path))]
    assert found == ["common/system.py"]


@pytest.mark.rule
def test_text_files_are_opened_with_an_encoding():
    """Ruff finds open(); read_text and write_text it finds only where it knows the type."""
    ruff = [sys.executable, "-m", "ruff", "check", "--preview", "--select", "PLW1514", *PRODUCT]
    done = subprocess.run(ruff, cwd=ROOT, capture_output=True, encoding="utf-8")
    assert done.returncode == 0, done.stdout
    without = []
    for path in SOURCES:
        for node in ast.walk(ast.parse(text_of(path))):
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
                needed = {"read_text": 1, "write_text": 2}.get(node.func.attr, 0)
                if len(node.args) + len(node.keywords) < needed:
                    without.append(f"{path}:{node.lineno}")
    assert without == []


def test_git_has_no_symbolic_link():
    """Git for Windows writes one as a text file with the target's name."""
    files = subprocess.check_output(["git", "ls-files", "--stage"], cwd=ROOT, encoding="utf-8")
    assert [line for line in files.splitlines() if line.startswith("120000")] == []


@pytest.mark.expensive
@pytest.mark.parametrize("workers", one_of([0, 3], 3))
def test_threads_give_the_batches_of_processes(workers, monkeypatch):
    def read(key, attempt):
        if key == 5 and attempt == 0:
            raise ValueError("damaged")
        return {"x": data.rng(0, key, attempt).random(3), "name": f"sample {key}"}

    plan = [[2 * i, 2 * i + 1] for i in range(10)]
    processes = list(data.loader(data.Guarded(read), plan, 1))
    monkeypatch.setattr(system, "CAN_FORK", False)
    threads = list(data.loader(data.Guarded(read), iter(plan), workers))
    assert len(threads) == 10 and len(threads[2]["bad"]) == 1
    assert runs.difference(threads, processes) == []
    with pytest.raises(dist.Failure, match="attempts failed"):
        next(data.loader(data.Guarded(lambda *_: 1 / 0), plan, workers))


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["lbm", "pi3", *long_only("stereo", "moge", "mvdiff")])
def test_a_training_without_fork_has_the_same_losses(name, tmp_path, tmp_path_factory, monkeypatch):
    folder = tiny_data(tmp_path_factory, name)
    losses = []
    for can_fork in (True, False):
        monkeypatch.setattr(system, "CAN_FORK", can_fork)
        options = {"max_steps": 2, "workers": 0 if can_fork else 2, "save_every": 9}
        run = tmp_path / str(can_fork)
        runs.script(*SYSTEMS[name].words(folder, run, SYSTEMS[name].one, options))
        losses.append([row["loss/loss"] for row in runs.metrics(run).values()])
    assert len(losses[0]) == 2 and losses[0] == losses[1]


def test_memory_on_a_mac(monkeypatch):
    """It counts the peak in bytes, not in kB, and has no /proc."""
    usage = SimpleNamespace(ru_maxrss=2_000_000)
    monkeypatch.setattr(system.resource, "getrusage", lambda _: usage)
    assert system.peak_memory() == 2_048_000_000 and system.free_main_memory() == math.inf
    monkeypatch.setattr(system, "sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setattr(system.os, "sysconf", {"SC_PHYS_PAGES": 10**6, "SC_PAGE_SIZE": 16384}.get)
    monkeypatch.setattr(memory, "_text_of", lambda path: "")
    assert system.peak_memory() == 2_000_000 and memory.free_memory() == 8_192_000_000
    assert errors.is_exhausted(RuntimeError("DefaultCPUAllocator: not enough memory: you tried"))


def test_a_file_in_use_is_replaced_when_it_is_free(monkeypatch):
    tries = []

    def replace(*names):
        tries.append(names)
        if len(tries) < 3:
            raise PermissionError("in use")

    monkeypatch.setattr(system, "IS_WINDOWS", True)
    monkeypatch.setattr(system, "os", SimpleNamespace(replace=replace))
    system.replace("a.tmp", "a")
    assert tries == [("a.tmp", "a")] * 3
    assert system.command("python", "my run", "a\\b") == 'python "my run" a\\b'
    assert system.with_slashes("train\\0000") == "train/0000"
    assert result_names([Path("/a/x.jpg"), Path("/b/x.jpg")]) == ["a_x_jpg", "b_x_jpg"]


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("script", ["infer", "eval"])
def test_a_device_that_is_not_there_is_refused(name, script, monkeypatch):
    monkeypatch.setattr("torch.backends.mps.is_available", lambda: False)
    inputs = ["a", "b"][: 1 + (name == "stereo")] if script == "infer" else ["--data", "a"]
    inputs += ["--checkpoint", "small"]  # the default prints a note if its encoder is not cached
    output = runs.script(f"{name}/{script}.py", *inputs, "--out", "c", "--device", "mps", code=2)
    assert output == "error: --device mps: device not available: use --device cpu\n"


# Runs a script on the pretended GPU, and prints where float64 is on it, which Apple's GPUs lack
WITHOUT_FLOAT64 = """
import runpy, sys, traceback, torch
from torch.overrides import TorchFunctionMode

class Watch(TorchFunctionMode):
    seen = 0

    def __torch_function__(self, function, types, args=(), kwargs=None):
        out = function(*args, **(kwargs or {}))
        if isinstance(out, torch.Tensor) and out.is_cuda:
            Watch.seen += 1
            if out.dtype == torch.float64:
                print("float64 at", traceback.extract_stack()[-2][:2])
        return out

sys.argv = sys.argv[1:]
with Watch():
    runpy.run_path(sys.argv[0], run_name="__main__")
print("tensors on the device:", Watch.seen)
"""
INFERENCE = {
    "lbm": "demo/clip --grid 2 --max_frames 2",
    "stereo": "demo/left.jpg demo/right.jpg --iters 1 --scale 0.2",
    "moge": "demo/cup.jpg --resize 112 --num_tokens 40",
    "pi3": "demo/walk --pixel_limit 4000",
    "mvdiff": "demo/object.png --steps 1",
}
EVALUATION = {
    "lbm": "tapvid_davis.pkl --limit 1 --memory_size 2",
    "stereo": "val --limit 1 --iters 1",
    "pi3": "val --kind tartanair --width 56",
    "mvdiff": ". --limit 1 --steps 1",
}


def test_moge_scores_on_the_cpu_beside_a_device_that_is_not_cuda(tmp_path_factory):
    entry = moge_eval.open_set({"path": str(tiny_data(tmp_path_factory, "moge")), "name": "own"})
    entry["images"] = entry["images"][:1]
    devices = (torch.device("meta"), torch.device("cpu"))  # the first cannot compute at all
    rows = [moge_eval.score({"plane": constant_plane}, entry, device)[0] for device in devices]
    assert rows[0]["depth_scale_invariant.rel"] == rows[1]["depth_scale_invariant.rel"] > 0


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("name", "script"),
    [
        *((name, "infer") for name in NAMES),
        ("pi3", "eval"),
        *long_only(("lbm", "eval"), ("stereo", "eval"), ("mvdiff", "eval")),
    ],
)
def test_no_float64_on_the_device(name, script, tmp_path, tmp_path_factory):
    words = [*INFERENCE[name].split(), "--out", tmp_path]
    if script == "eval":
        below, *options = EVALUATION[name].split()
        words = ["--data", tiny_data(tmp_path_factory, name) / below, *options]
    words += ["--checkpoint", "small", "--amp", "off", "--device", "cuda:0"]
    output = runs.run("-c", WITHOUT_FLOAT64, f"{name}/{script}.py", *words, gpu="h100")
    assert int(output.rpartition("tensors on the device:")[2]) > 100
    assert sorted(set(re.findall("float64 at .*", output))) == []


@pytest.mark.expensive
def test_the_cpu_can_be_chosen_beside_a_gpu(tmp_path):
    words = [*INFERENCE["lbm"].split(), "--checkpoint", "small", "--device", "cpu"]
    output = runs.run("-c", WITHOUT_FLOAT64, "lbm/infer.py", *words, "--out", tmp_path, gpu="h100")
    assert "tensors on the device: 0" in output
    assert np.isfinite(np.load(tmp_path / "tracks.npz")["tracks"]).all()
