"""bench/gpu.py: the verdicts and exit codes of `make gpu`, mostly with stand-ins for trainings."""

import json
import math
import re
import signal
import subprocess
import sys
import time
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from huggingface_hub import constants
from repetitions import all_but
from runs import ROOT, call, generated, run, start

from bench import gpu
from common.weights import NoRandomInit

FALLING = np.linspace(8, 2, 40).tolist()
TOO_LARGE = "does not fit this card"
TRACEBACK = 'Traceback (most recent call last):\n  File "train.py", line 1, in <module>\n'
HINTS = """
CUDA kernel errors might be asynchronously reported at some other API call.
For debugging consider passing CUDA_LAUNCH_BLOCKING=1
Compile with `TORCH_USE_CUDA_DSA` to enable device-side assertions.
"""
NO_MEMORY = {
    "allocator": "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB.",
    "driver": f"torch.AcceleratorError: CUDA error: out of memory{HINTS}",
    "cublas": "RuntimeError: CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate`",
}
PARTS = ["step lbm", "train lbm"]
LEARNS = """
import sys, time

for step in range(41, 6000):
    with open(sys.argv[1], "a") as file:
        print('{"step": %d, "loss/loss": %r}' % (step, 80 / step), file=file)
    time.sleep(0.01)
"""
HANGS = "import time; time.sleep(60)"


def ending(error: str) -> str:
    """A program that fails as Python does with this exception."""
    return f"import sys; sys.exit({TRACEBACK + error!r})"


@pytest.fixture
def make_gpu(tmp_path_factory, tmp_path, monkeypatch, capsys):
    """A function that runs the command. lbm's training logs `losses`; it and every step then run
    `program`. The other trainings learn until they are stopped.
    """
    launch = gpu.launch
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(gpu, "generate", lambda *_: tmp_path)
    clock = SimpleNamespace(**vars(time) | {"sleep": lambda _: time.sleep(0.01)})
    monkeypatch.setattr(gpu, "time", clock)

    def make_gpu(*parts, losses=FALLING, program="pass") -> SimpleNamespace:
        started = {}
        running = []

        def start(system, data, workspace, small):
            workspace.mkdir(parents=True)
            with open(workspace / "metrics.jsonl", "w") as file:
                for step, loss in enumerate(losses if system == "lbm" else FALLING, 1):
                    row = loss if isinstance(loss, dict) else {"loss/loss": loss}
                    print(json.dumps({"step": step} | row), file=file)
            assert system not in started
            running.append(1 + sum(it.poll() is None for it in started.values()))
            code = program if system == "lbm" else LEARNS
            with open(workspace / "output.txt", "w") as file:
                started[system] = launch(["-S", "-c", code, str(workspace / "metrics.jsonl")], file)
            if code not in (LEARNS, HANGS):
                started[system].wait()
            return started[system]

        def step(*_) -> dict:
            gpu.python("-S", "-c", program)
            return {"measured": "1 s"}

        monkeypatch.setattr(gpu, "ROOT", tmp_path_factory.mktemp("root"))
        monkeypatch.setattr(gpu, "start", start)
        monkeypatch.setattr(gpu, "step_beside_plan", step)
        code = call(gpu.main, *parts, "--small", "--seconds", 0.01, "--out", tmp_path)
        screen = capsys.readouterr().out
        assert screen.endswith((tmp_path / "cpu-small.md").read_text())
        rows = dict(re.findall(r"(?m)^\| (.*?) \| (.*?) \|", screen)[1:])
        return SimpleNamespace(
            code=code, screen=screen, rows=rows, started=started, running=running
        )

    return make_gpu


@pytest.mark.parametrize("parts", [[], ["train"], ["train", "train pi3"]], ids=str)
def test_the_trainings_run_one_at_a_time(make_gpu, parts):
    result = make_gpu(*parts)
    assert list(result.started) == list(gpu.TRAIN) and result.running == [1] * 5
    assert all(process.poll() is not None for process in result.started.values())
    assert result.code == 0 and f"{len(result.rows)} passed, 0 failed" in result.screen
    assert re.search(r"roughly \d+ min", result.screen.splitlines()[0])


BUG = "KeyError: 'depth'"
NO_HOST_MEMORY = "RuntimeError: DefaultCPUAllocator: can't allocate memory"
ILLEGAL = "torch.AcceleratorError: CUDA error: an illegal memory access was encountered"
KILLED = "import os; print('lbm ...', flush=True); os.kill(os.getpid(), 9)"
CRASHES = {  # a program, and the reason in the table
    "bug": (ending(BUG), BUG),
    "host memory": (ending(NO_HOST_MEMORY), NO_HOST_MEMORY),
    "after a caught lack": (ending(f"{NO_MEMORY['allocator']}\n{TRACEBACK}{BUG}"), BUG),
    "hints below the error": (ending(ILLEGAL + HINTS), ILLEGAL),
    "killed": (KILLED, "killed by signal 9"),
}


@pytest.mark.parametrize("part", PARTS)
@pytest.mark.parametrize("program, reason", CRASHES.values(), ids=CRASHES)
def test_a_crash_fails_and_the_next_part_runs(make_gpu, part, program, reason):
    result = make_gpu(part, "train pi3", program=program)
    assert result.code == 1 and "1 passed, 1 failed, 0 too large" in result.screen
    assert result.rows[part].startswith(f"FAILED: {reason}")


@pytest.mark.parametrize("rows", [0, 1, 40])
def test_a_training_that_hangs_fails_and_is_ended(make_gpu, rows, monkeypatch):
    monkeypatch.setattr(gpu, "LIMIT", 0.02)
    result = make_gpu("train lbm", losses=FALLING[:rows], program=HANGS)
    assert result.code == 1 and result.rows["train lbm"].startswith("FAILED")
    assert result.started["lbm"].poll() is not None


def test_a_training_that_goes_on_logging_passes(make_gpu):
    result = make_gpu("train lbm", program=LEARNS)
    assert result.code == 0 and int(result.rows["train lbm"].split()[0]) > len(FALLING)


NOT_FINITE = [None, math.nan, math.inf, {"loss/loss": 3.0, "loss_max": None}]
RISING = [np.linspace(2, 39, rows).tolist() for rows in (2, 6, 9, 10, 200)]
FAILING = {  # {the reason in the table: courses of the loss}
    "no step": [[]],
    "loss is 0": [[0.0], [0.0] * 40, [*FALLING, *[0.0] * 20], [*FALLING, *[0.0, 0.0, 1.0] * 7]],
    "loss is constant": [[3.5] * 2, [3.5] * 40, [*FALLING, *[1.5] * 20]],
    "not finite by step 21": [[*FALLING[:20], row, *FALLING[20:]] for row in NOT_FINITE],
    "loss rose": [*RISING, [2.0, 45.0, *np.linspace(2, 39, 60).tolist()]],  # after an early spike
}


@pytest.mark.parametrize("reason, losses", [(key, it) for key in FAILING for it in FAILING[key]])
def test_a_training_that_does_not_learn_fails(make_gpu, reason, losses):
    result = make_gpu("train lbm", losses=losses)
    assert result.code == 1 and reason in result.rows["train lbm"]


LEARNING = {
    "one row of 0": [*FALLING, 0.0],
    "two equal rows": [*FALLING, FALLING[-1]],
    "tiny losses": [1e-9 * loss for loss in FALLING],
}


@pytest.mark.parametrize("kind", LEARNING)
def test_a_falling_loss_passes_without_a_mark(make_gpu, kind):
    result = make_gpu("train lbm", losses=LEARNING[kind])
    assert result.code == 0 and "did not fall" not in result.screen


@pytest.mark.parametrize("losses", [np.linspace(5, 7, 30).tolist(), [3.0, 3.1] * 20])
def test_a_loss_that_did_not_fall_is_marked_in_its_row_and_in_the_summary(make_gpu, losses):
    for _ in range(2):  # the second time, from the stored results
        result = make_gpu("train lbm", "train pi3", losses=losses)
        summary = re.search(r".*2 passed.*", result.screen)[0]
        assert result.code == 0 and "train lbm" in summary and "train pi3" not in summary
        assert [name for name, row in result.rows.items() if "did not fall" in row] == ["train lbm"]


@pytest.mark.parametrize("rows", [1, 2, 5, 10, 60])
def test_noise_is_no_failure(rows, tmp_path):
    """Level losses that vary by 15 %. The longer runs end in a spike."""
    for losses in np.random.default_rng(0).lognormal(1, 0.15, (50, rows)):
        losses[-1] *= 20 if rows >= 10 else 1
        lines = [json.dumps({"step": i, "loss/loss": it}) for i, it in enumerate(losses, 1)]
        (tmp_path / "metrics.jsonl").write_text("\n".join(lines) + '\n{"step": ')
        assert gpu.learnt(tmp_path, None).startswith(f"{rows} steps, loss ")


@pytest.mark.parametrize("part", PARTS)
@pytest.mark.parametrize("kind", NO_MEMORY)
def test_a_part_that_does_not_fit_neither_passes_nor_fails(make_gpu, part, kind):
    result = make_gpu(part, program=ending(NO_MEMORY[kind]))
    assert result.code == 0 and result.rows == {part: TOO_LARGE}
    assert "0 passed, 0 failed, 1 too large" in result.screen


def test_a_lack_of_memory_does_not_excuse_the_tests(make_gpu, monkeypatch):
    program = ending(NO_MEMORY["allocator"])
    monkeypatch.setattr(gpu, "gpu_tests", lambda: gpu.python("-S", "-c", program))
    assert make_gpu("tests").code == 1


@pytest.mark.parametrize("error", [BUG, NO_MEMORY["allocator"]])
def test_a_rerun_repeats_only_the_training_that_has_not_passed(make_gpu, error):
    make_gpu("train", program=ending(error))
    again = make_gpu("train")
    assert list(again.started) == ["lbm"] and "5 passed, 0 failed, 0 too large" in again.screen


def test_the_trainings_that_ran_side_by_side_are_repeated(make_gpu, tmp_path):
    earlier = {"train": {"measured": {"train lbm": "40 steps, loss 2 -> 39"}, "minutes": 5}}
    (tmp_path / "cpu-small.json").write_text(json.dumps(earlier))
    result = make_gpu("train")
    assert len(result.started) == 5 and "2 -> 39" not in result.screen


@pytest.mark.parametrize(
    "owner, name", [(torch, "__version__"), (torch.version, "cuda"), (gpu, "__version__")]
)
def test_results_of_other_versions_are_not_shown_as_new(make_gpu, owner, name, tmp_path):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, "0.1")
        assert make_gpu(*PARTS).code == 0
        assert not make_gpu(*PARTS).started
    earlier = (tmp_path / "cpu-small.json").read_text()
    result = make_gpu("train lbm", program=ending(BUG))
    assert result.code == 1 and list(result.rows) == ["train lbm"]
    assert earlier in [file.read_text() for file in tmp_path.iterdir()]


@pytest.mark.parametrize("has_pytest", [False, True])
def test_without_pytest_only_the_tests_fail(make_gpu, has_pytest, monkeypatch):
    gpu_tests = gpu.gpu_tests

    def on_a_gpu() -> dict:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(torch.cuda, "is_available", lambda: True)
            patch.setattr(gpu, "python", lambda *_: "3 passed")
            patch.setitem(sys.modules, "pytest", pytest if has_pytest else None)
            return gpu_tests()

    monkeypatch.setattr(gpu, "gpu_tests", on_a_gpu)
    result = make_gpu("tests", "train lbm")
    assert result.code == (not has_pytest) and "FAILED" not in result.rows["train lbm"]
    assert ("3 passed" if has_pytest else "pip install pytest") in result.rows["tests"]


def test_a_measured_step_stands_beside_its_plan(monkeypatch):
    """Whose figures are those of the card at hand, counted before."""

    def python(*words: str) -> str:
        assert words[:2] == ("bench/bench.py", "lbm")
        Path(words[-1]).write_text(json.dumps({"rows": [{"step_s": 0.5, "peak_gib": 12.0}]}))
        return ""

    way = {"memory_gb": [11.0, 19.0], "step_s_on": {"h100": [0.3, 1.4], "h200": [0.25, 1.2]}}
    plans = {"lbm": {"configured": "false", "checkpointing": {"false": way}}}
    plans["lbm"]["estimate"] = {"kernels_s": 0.4}
    monkeypatch.setattr(gpu, "python", python)
    monkeypatch.setattr(gpu, "read_plans", lambda: plans)
    result = gpu.step_beside_plan("lbm", "nvidia-h200", small=False)
    assert result["measured"] == "0.50 s, 12.0 GB"
    assert result["planned"] == "0.25 to 1.2 s, 11 to 19 GB on h200"
    row = "| step lbm | 0.50 s, 12.0 GB | 0.40 s of eager kernels on h100 | 0.25 to 1.2 s, "
    assert row in gpu.table({"step lbm": result | {"minutes": 1}})


def test_a_card_is_known_by_its_name_and_memory():
    names = ("nvidia-a100-pcie-40gb", "nvidia-a100-sxm4-80gb", "nvidia-geforce-rtx-4090", "other")
    assert [gpu.card_of(name) for name in names] == ["a100-40", "a100-80", "4090", "h100"]


def test_a_command_that_takes_too_long_ends_with_its_workers(tmp_path, monkeypatch):
    script = """
import subprocess, sys
worker = subprocess.Popen(["sleep", "60"])
open(sys.argv[1], "w").write(str(worker.pid))
worker.wait()
"""
    monkeypatch.setattr(gpu, "LIMIT", 0.8)
    with pytest.raises(subprocess.TimeoutExpired):
        gpu.python("-c", script, str(tmp_path / "worker"))
    stat = Path("/proc", (tmp_path / "worker").read_text(), "stat")
    with suppress(OSError):  # it is gone
        while " Z " not in stat.read_text():  # nor killed
            time.sleep(0.01)


# ------------------------------------------------------------------------------ the real scripts


@pytest.mark.slow
def test_the_command(tmp_path):
    output = run("bench/gpu.py", "step pi3-conf", "--small", "--out", tmp_path)
    assert "1 passed, 0 failed" in output
    assert output.splitlines()[-1].split(" | ")[1].endswith("GB counted")


WITH_FEW_PACKAGES = """
import sys
from importlib import metadata

import pytest, torch
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

lines = open("requirements.txt", encoding="utf-8").read().splitlines()
wanted = ["pytest", *(line for line in lines if line and not line.startswith("#"))]
installed = set()
while wanted:
    package = Requirement(wanted.pop())
    name = canonicalize_name(package.name)
    if name not in installed and (not package.marker or package.marker.evaluate({"extra": ""})):
        installed.add(name)
        wanted += metadata.requires(name) or []
for module, packages in metadata.packages_distributions().items():
    if installed.isdisjoint(map(canonicalize_name, packages)):
        sys.modules.setdefault(module, None)
assert sys.modules["xdist"] is None
torch.cuda.is_available = lambda: True
sys.exit(pytest.main(sys.argv[1:]))
"""


@pytest.mark.slow
def test_the_gpu_tests_are_collected_with_only_the_requirements_and_pytest(monkeypatch):
    def collect(*words: str) -> str:
        options = [*words[2:], "--collect-only", "-p", "no:cacheprovider"]
        process = start("-c", WITH_FEW_PACKAGES, *options, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
        output, _ = process.communicate()
        assert process.returncode == 0, output  # which is 5 if there is no test
        return output

    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(gpu, "python", collect)
    gpu.gpu_tests()


WITH_FAULT = """
import runpy, sys, torch

def fault(module, inputs, output):
    if isinstance(module, torch.nn.Conv2d) and torch.is_grad_enabled():
        {}

torch.nn.modules.module.register_module_forward_hook(fault)
sys.argv.pop(0)
runpy.run_path(sys.argv[0], run_name="__main__")
"""
RAISE = "raise torch.OutOfMemoryError('CUDA out of memory. Tried to allocate 2.00 GiB.')"
SCENES = dict.fromkeys(gpu.TRAIN, "--scenes 4 --val_scenes 0 --size 64x64")
SCENES["pi3"] = "--scenes 1 --val_scenes 0 --frames 12 --size 48x64"
SCENES["mvdiff"] = "--scenes 8 --size 32x32"


@pytest.fixture
def command(tmp_path_factory, tmp_path, monkeypatch):
    """A function that returns the words with which a training is started, and its data."""
    monkeypatch.setattr(gpu, "launch", lambda words, output: words)

    def command(system: str, small: bool):
        data = generated(tmp_path_factory, system, *SCENES[system].split())
        return gpu.start(system, data, tmp_path / "run", small), data

    return command


@pytest.mark.expensive
@pytest.mark.parametrize(
    "fault, verdict",
    [(RAISE, TOO_LARGE), ("return output * torch.nan", "FAILED: the loss was not finite")],
    ids=["memory", "nan"],
)
def test_the_verdict_on_what_a_real_training_writes(fault, verdict, command, tmp_path):
    words, data = command("lbm", small=True)
    words += [f"data.root={data}/movi_f", "val.root=null", "workers=0", "max_steps=2"]
    words += ["data.frames=2", "model.input_size=[64,64]"]
    (tmp_path / "start.py").write_text(WITH_FAULT.format(fault))
    code = int(fault == RAISE)
    (tmp_path / "run/output.txt").write_text(run(tmp_path / "start.py", *words, code=code))
    assert gpu.learnt(tmp_path / "run", code).startswith(verdict)


def test_a_training_reports_its_own_hang_before_it_is_ended(tmp_path, monkeypatch):
    monkeypatch.setattr(gpu, "launch", lambda words, output: words)
    _, *words = gpu.start("lbm", tmp_path, tmp_path / "run", small=False)
    assert 0 < import_module("lbm.train").parse(words).timeout < gpu.LIMIT / 2


SHALLOW = {"pi3": "model.dec_depth=2 model.head_depth=1"}  # parts without pretrained weights


class Built(BaseException):
    """The network has all its initial weights."""


@pytest.mark.expensive
@pytest.mark.parametrize("system", all_but(gpu.TRAIN, long=("stereo", "pi3")))
def test_the_published_networks_are_built_without_a_download(
    system, command, tmp_path, monkeypatch
):
    def built(*_, **__):
        raise Built

    def download(url, *_, **__):
        pytest.fail(f"downloads {url}")

    words, _ = command(system, small=False)
    train = import_module(f"{system}.train")
    monkeypatch.chdir(ROOT)
    monkeypatch.setenv("TORCH_HOME", str(tmp_path / "torch"))
    monkeypatch.setattr(torch.hub, "download_url_to_file", download)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(train, "build_optimizer", built)
    monkeypatch.setattr(sys, "argv", [*words, "workers=0", *SHALLOW.get(system, "").split()])
    with NoRandomInit(), pytest.raises(Built):
        train.main()


# The parts of `make gpu` with tiny networks. The pretended GPU has no fused attention, so this
# notes whether cuDNN's is PyTorch's first choice and takes the call, and computes the plain one.
TIMED = """
import sys
from functools import partial
import torch
import torch.nn.functional as F
from torch.nn.attention import SDPBackend, sdpa_kernel
from bench import bench, gpu, recipes

recipe = sys.argv[1]
system = recipes.RECIPES[recipe].system
chosen, attend = set(), F.scaled_dot_product_attention

def attention(*args):
    is_first = SDPBackend(torch._C._get_sdp_priority_order()[0]) == SDPBackend.CUDNN_ATTENTION
    call = torch.backends.cuda.SDPAParams(*args, None, 0.0, False, False)
    chosen.add(is_first and torch.backends.cuda.can_use_cudnn_attention(call))
    with sdpa_kernel(SDPBackend.MATH):
        return attend(*args)

def python(*words):
    sys.argv = list(words)
    bench.main()

F.scaled_dot_product_attention, gpu.python = attention, python
bench._has_real_gpu = lambda: True
bench.recipe_words = lambda name: ["--config", f"{system}/configs/tiny.yaml", "amp=bf16"]
gpu.SMALL[recipe] = "batch_size=2 data.resolution=[28,28] model.dec_depth=2"
if system == "mvdiff":
    gpu.SMALL[recipe] = "batch_size=1 data.resolution=16 model.num_views=2"
    gpu.SMALL[recipe] += " model.block_out_channels=[64,64] model.layers_per_block=1"
    recipes.AutoencoderKL = partial(recipes.AutoencoderKL, 3, 3, 4, [32] * 4, 1)
    recipes.CLIPVision = partial(recipes.CLIPVision, 32, 32, 1, 2, patch_size=112)
parts = gpu.all_parts("imagined-h100", 1, small=True)
for name in (f"step {recipe}, cuDNN attention", f"step {recipe}"):
    chosen.clear()
    result = parts[name]()
    assert result["figures"]["step_s"] > 0
    print(f"{name}: {any(chosen)}")
"""


@pytest.mark.slow
@pytest.mark.parametrize("recipe", ["pi3-lowres", "mvdiff-image"])
def test_make_gpu_times_a_step_with_and_without_cudnn_attention(recipe, tmp_path):
    (tmp_path / "timed.py").write_text(TIMED)
    output = run(tmp_path / "timed.py", recipe, gpu="h100", PYTHONPATH=str(ROOT))
    assert f"step {recipe}, cuDNN attention: True" in output and f"step {recipe}: False" in output
