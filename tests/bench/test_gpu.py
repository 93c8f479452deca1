"""bench/gpu.py and bench/card/: the turns, verdicts and exit codes of `make gpu`, first with
stand-ins for its parts, then rehearsed on the pretended GPU.
"""

import json
import math
import re
import signal
import sys
import time
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import forks
import numpy as np
import pytest
import torch
from huggingface_hub import constants
from repetitions import all_but
from runs import ROOT, call, generated, run, start

from bench import gpu
from bench.card import processes, trainings
from bench.card.comparing import compare
from bench.card.processes import Machine, Part
from bench.card.table import official_seconds, table
from common.weights import NoRandomInit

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
BUG = "KeyError: 'depth'"
ILLEGAL = "torch.AcceleratorError: CUDA error: an illegal memory access was encountered"
HEAD = """
import os, subprocess, sys, time
from bench.card.turns import alone, clock, folder, hand_in, run_part

def note(event):
    with open(folder().parent / "events", "a") as file:
        print(folder().name, event, file=file)

def part():
    note("starts")
    {}
    return {{"text": "fine"}}

run_part(part)
"""
TIMED = """time.sleep({})
    note("is prepared")
    with alone():
        note("is timed")
        time.sleep(0.1)
        note("was timed")"""


def part(body: str = "pass", gib: int = 1, timed_gib: int = 1) -> Part:
    return Part(["-S", "-c", HEAD.format(body)], gib, timed_gib)


def ending(error: str) -> Part:
    """A part that fails as Python does with this exception."""
    return part(f"sys.exit({TRACEBACK + error!r})")


@pytest.fixture
def make_gpu(tmp_path, monkeypatch, capsys):
    """A function that runs the command with these parts, on a card of 10 GiB."""
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda: "Some Card")
    monkeypatch.setattr(gpu, "_ENDING", 0)

    def make_gpu(parts: dict, *words, seconds=120, at_once=8) -> SimpleNamespace:
        monkeypatch.setattr(gpu, "all_parts", lambda _: parts)
        monkeypatch.setattr(gpu, "_machine", lambda _: Machine(at_once, 10, False))
        events = tmp_path / "some-card" / "events"
        events.parent.mkdir(exist_ok=True)
        events.write_text("")
        code = call(gpu.main, *words, "--minutes", seconds / 60, "--out", tmp_path)
        screen = capsys.readouterr().out
        assert (tmp_path / "some-card.md").read_text() in screen
        rows = dict(re.findall(r"(?m)^\| (.*?) \|.*\| (.*) \|$", screen)[1:])
        lines = events.read_text().splitlines()
        return SimpleNamespace(code=code, rows=rows, events=lines, screen=screen)

    return make_gpu


# ------------------------------------------------------------------------------ turns


BUSY = """begin, waited = clock(), time.monotonic()
    while "was timed" not in (folder().parent / "events").read_text():
        note("works")
        time.sleep(0.01)
    note(f"was paused for {(time.monotonic() - waited) - (clock() - begin)}")"""
AFTER_B = """while "works" not in (folder().parent / "events").read_text(): time.sleep(0.01)
    """


def test_a_part_is_timed_when_it_is_ready_and_the_others_are_paused(make_gpu):
    result = make_gpu({"a": part(AFTER_B + TIMED.format(0)), "b": part(BUSY)})
    assert result.code == 0 and result.rows == dict.fromkeys("ab", "fine")
    assert result.events[result.events.index("a is timed") + 1] == "a was timed"
    assert float(result.events[-1].split()[-1]) >= 0.1


def test_a_turn_waits_for_its_memory(make_gpu):
    check = part('time.sleep(0.5); note("is checked")', gib=6)
    result = make_gpu({"a": part(TIMED.format(0), timed_gib=6), "b": check})
    assert result.code == 0 and result.events[-3:] == ["b is checked", "a is timed", "a was timed"]


def test_a_small_machine_runs_one_part_after_another(make_gpu):
    events = make_gpu(dict.fromkeys("ab", part(TIMED.format(0))), at_once=1).events
    assert [event[0] for event in events] == list("aaaabbbb")


def test_parts_that_do_not_fit_together_wait_for_each_other(make_gpu):
    body = 'note("takes"); time.sleep(0.3); note("gives")'
    events = make_gpu({"a": part(body, gib=6), "b": part(body, gib=99)}).events
    assert [it.split()[1] for it in events if "starts" not in it] == ["takes", "gives"] * 2


# ------------------------------------------------------------------------------ failures

CRASHES = {  # a part, and the reason in the table
    "bug": (ending(BUG), BUG),
    "after a caught lack": (ending(f"{NO_MEMORY['allocator']}\n{TRACEBACK}{BUG}"), BUG),
    "hints below the error": (ending(ILLEGAL + HINTS), ILLEGAL),
    "under torchrun": (ending(f"[rank0]: {BUG}\ntorch.errors.ChildFailedError: \n==="), BUG),
    "killed": (part("os.kill(os.getpid(), 9)"), "killed by signal 9"),
    "in its turn": (part("with alone(): os.kill(os.getpid(), 9)"), "killed by signal 9"),
    "after a wrong result": (part("hand_in({'error': 'wrong'}); sys.exit(3)"), "wrong"),
    "without a result": (part("print('bye'); sys.exit()"), "bye"),
    **{kind: (ending(error), "it does not fit this card") for kind, error in NO_MEMORY.items()},
}


@pytest.mark.parametrize("crash, reason", CRASHES.values(), ids=CRASHES)
def test_a_crash_fails_and_the_other_parts_run(make_gpu, crash, reason):
    result = make_gpu({"a": crash, "b": part(TIMED.format(0))})
    assert result.code == 1 and result.rows == {"a": f"FAILED: {reason}", "b": "fine"}


@pytest.mark.parametrize("context", ["open(os.devnull)", "alone()"])
def test_a_hang_fails_and_ends_with_its_workers(make_gpu, context, monkeypatch):
    monkeypatch.setattr(processes, "HANGING", 0)
    worker = 'subprocess.Popen(["sleep", "60"], start_new_session=True)'  # as torchrun's
    hang = part(f"note({worker}.pid)\n    with {context}: time.sleep(60)")
    result = make_gpu({"a": hang, "b": part(TIMED.format(0))}, seconds=10)
    assert result.code == 1 and "hangs" in result.rows["a"] and result.rows["b"] == "fine"
    (pid,) = re.findall(r"\d+", " ".join(result.events))
    assert not forks.is_alive(int(pid))


def test_it_ends_in_time_and_a_rerun_goes_on(make_gpu):
    begin = time.monotonic()
    parts = {"a": part(), "b": part("time.sleep(60)"), "c": part()}
    result = make_gpu(parts, seconds=2, at_once=1)
    assert time.monotonic() - begin < 30 and result.code == 1
    assert result.rows == {"a": "fine", "b": "not run yet", "c": "not run yet"}
    assert "1 passed, 0 failed, 2 left" in result.screen
    again = make_gpu(parts | {"b": part()}, at_once=1)
    assert again.code == 0 and again.events == ["b starts", "c starts"]


def test_a_part_that_has_failed_does_not_hold_up_the_rest(make_gpu):
    assert make_gpu({"a": ending(BUG)}).code == 1
    assert make_gpu({"a": part(), "b": part()}, at_once=1).events == ["b starts", "a starts"]


def test_a_wrong_result_is_kept_when_the_time_is_up(make_gpu):
    result = make_gpu({"a": part("hand_in({'error': 'wrong'}); time.sleep(60)")}, seconds=3)
    assert result.rows == {"a": "FAILED: wrong"}


@pytest.mark.parametrize(
    "owner, name", [(torch, "__version__"), (torch.version, "cuda"), (gpu, "__version__")]
)
def test_results_of_other_versions_are_not_shown_as_new(make_gpu, owner, name, tmp_path):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, "0.1")
        assert make_gpu({"a": part(), "b": part()}).code == 0
    earlier = (tmp_path / "some-card.json").read_text()
    result = make_gpu({"a": ending(BUG), "b": part()}, "a")
    assert result.code == 1 and list(result.rows) == ["a"]
    assert earlier in [file.read_text() for file in tmp_path.glob("*.json*")]


def test_an_edit_of_the_code_is_another_version(tmp_path, monkeypatch):
    monkeypatch.setattr(gpu, "ROOT", tmp_path)
    (tmp_path / "lbm").mkdir()
    before = gpu._versions()
    (tmp_path / "lbm" / "model.py").write_text("edited")
    assert gpu._versions() != before


def test_parts_are_chosen_by_name_or_by_their_beginning():
    parts = gpu.all_parts(0)
    assert list(gpu.choose(parts, ["step lbm"])) == ["step lbm"]
    assert len(gpu.choose(parts, ["life", "infer pi3"])) == 7 and gpu.choose(parts, []) == parts
    with pytest.raises(ValueError, match="unknown part lives"):
        gpu.choose(parts, ["lives"])


def test_each_timed_part_has_the_official_time_beside_it():
    official = official_seconds("nvidia-h200")
    timed = {name for name in gpu.all_parts(0) if name.startswith(("step", "infer"))}
    assert timed >= official.keys() - {it for it in official if "pi3x" in it}
    assert timed - official.keys() == {"step lbm, CUDA graphs"} and not official_seconds("other")
    figures = {"s": 0.5, "min_s": 0.4, "max_s": 0.6, "gib": 9, "kernel_s": 0.3, "outputs": 0.01}
    row = table({"step lbm, CUDA graphs": figures | {"launches": 7, "waits": 1}}, official)
    assert "| 0.5 | 0.4-0.6 | 2.17 | 4.3 | 9.0 | 0.3 | 7 | 1 | " in row


def test_measuring_does_not_import_the_simulator(tmp_path):
    code = "import sys, bench.gpu, bench.card.steps, bench.card.inferences; print(*sys.modules)"
    modules = run("-c", f"import sys; sys.path.append({str(ROOT)!r}); {code}", cwd=tmp_path).split()
    assert "bench.recipes" in modules and "bench.imagined_gpu" not in modules


# ------------------------------------------------------------------------------ verdicts


@pytest.mark.parametrize(
    "plain, fast, fails",
    [
        (1.03, 1.05, False),
        (1.0, 1.005, False),
        (1.01, 1.05, True),  # the fast path is wrong
        (1.5, 1.5, True),  # a kernel of both is
        (1.0, math.nan, True),
        (math.inf, 1.0, True),
    ],
)
def test_the_comparison_with_float32(plain, fast, fails):
    values = [{"outputs/x": factor * torch.arange(9.0)} for factor in (1, plain, fast)]
    assert ("error" in compare(*values)) == fails


@pytest.fixture
def verdict(tmp_path):
    def verdict(losses: list) -> dict:
        rows = [it if isinstance(it, dict) else {"loss/loss": it} for it in losses]
        lines = [json.dumps({"step": step} | row) for step, row in enumerate(rows, 1)]
        (tmp_path / "metrics.jsonl").write_text("\n".join([*lines, '{"step": ']))
        return trainings.verdict(tmp_path)

    return verdict


FALLING = np.linspace(8, 2, 40).tolist()
NOT_FINITE = [None, math.nan, math.inf, {"loss/loss": 3.0, "loss_max": None}]
RISING = [np.linspace(2, 39, rows).tolist() for rows in (2, 6, 9, 10, 200)]
FAILING = {  # {the reason in the table: courses of the loss}
    "no step": [[]],
    "loss is 0": [[0.0], [0.0] * 40, [*FALLING, *[0.0] * 20], [*FALLING, *[0.0, 0.0, 1.0] * 7]],
    "loss is constant": [[3.5] * 2, [3.5] * 40, [*FALLING, *[1.5] * 20]],
    "not finite by step 21": [[*FALLING[:20], row, *FALLING[20:]] for row in NOT_FINITE],
    "loss rose": [*RISING, [2.0, 45.0, *np.linspace(2, 39, 60).tolist()]],  # after an early spike
    "skipped": [[3.0, {"loss/loss": 2.0, "train/skipped": 2}]],
}


@pytest.mark.parametrize("reason, losses", [(key, it) for key in FAILING for it in FAILING[key]])
def test_a_training_that_does_not_learn_fails(verdict, reason, losses):
    assert reason in verdict(losses)["error"]


@pytest.mark.parametrize(
    "losses", [[*FALLING, 0.0], [*FALLING, 2.0], [1e-9 * it for it in FALLING], [3.0, 3.1] * 20]
)
def test_an_ordinary_loss_passes(verdict, losses):
    assert verdict(losses)["text"].startswith(f"{len(losses)} steps")


def test_a_training_reports_its_pace():
    seconds = [(90, 50), (1, 0.2), (30, 29), (2, 0.4), (1, 0.1)]  # the start, and a pause
    rows = [{"time/step": step, "time/data": data} for step, data in seconds]
    result = trainings.with_pace({"text": "5 steps"}, rows, 95.0, 3)
    assert result["data_wait"] == pytest.approx(0.2)
    assert re.fullmatch(r"5 steps.* 95 s.* 3 recompilations.* 20%.*", result["text"])


@pytest.mark.parametrize("system", trainings.RECIPES)
def test_a_training_has_the_defaults_of_its_recipe(system):
    _, *words = trainings.words_of(system, Path("data"), is_tiny=False)
    typed = {word.partition("=")[0] for word in [*words, *trainings.QUIET]}
    assert not typed & {"checkpointing", "compile", "amp", "batch_size", "max_steps", "workers"}


@pytest.mark.parametrize("rows", [1, 2, 5, 10, 60])
def test_noise_is_no_failure(rows, verdict):
    """Level losses that vary by 15 %. The longer runs end in a spike."""
    for losses in np.random.default_rng(0).lognormal(1, 0.15, (50, rows)):
        losses[-1] *= 20 if rows >= 10 else 1
        assert "error" not in verdict(losses.tolist())


# ------------------------------------------------------------------------------ the real parts


def rehearse(out: Path, *parts: str, code: int = 0, **env: str) -> str:
    words = ["bench/gpu.py", *parts, "--small", "--minutes", 50, "--out", out]
    return run(*words, gpu="h100", code=code, timeout=3100, TRITON_INTERPRET="0", **env)


@pytest.mark.expensive
def test_a_rehearsal_of_each_kind_of_part(tmp_path):
    output = rehearse(tmp_path, "life lbm", "step pi3-lowres", "infer stereo")
    assert "3 passed, 0 failed" in output and "resumed to 10" in output
    assert (tmp_path / "imagined-h100-small" / "infer_stereo" / "profile.txt").exists()


@pytest.mark.slow
@pytest.mark.timeout(3200)
def test_the_whole_rehearsal(tmp_path):
    assert f"{len(gpu.all_parts(0))} passed, 0 failed" in rehearse(tmp_path)


@pytest.mark.expensive
def test_a_wrong_kernel_fails(tmp_path):
    output = rehearse(tmp_path, "infer moge", code=1, WRONG_KERNEL="addmm")
    assert re.search(r"infer moge .* FAILED: .* from float32", output)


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
sys.modules["av"] = None
torch.cuda.is_available = lambda: True
sys.exit(pytest.main(sys.argv[1:]))
"""


@pytest.mark.slow
def test_the_gpu_tests_are_collected_with_only_the_requirements_and_pytest():
    files = [it for it in ROOT.glob("tests/*/test_*.py") if "mark." + "gpu" in it.read_text()]
    options = ["tests/gpu", *files, "--collect-only", "-p", "no:cacheprovider"]
    process = start("-c", WITH_FEW_PACKAGES, *options, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    output, _ = process.communicate()
    assert process.returncode == 0, output


SCENES = dict.fromkeys(trainings.RECIPES, "--scenes 4 --val_scenes 0 --size 64x64")
SCENES["pi3"] = "--scenes 1 --val_scenes 0 --frames 26 --size 48x64"
SCENES["mvdiff"] = "--scenes 8 --size 32x32"


class Built(BaseException):
    """The network has all its initial weights."""


@pytest.mark.expensive
@pytest.mark.parametrize(
    "system", all_but(trainings.RECIPES, long=("stereo", "pi3", "moge", "mvdiff"))
)
def test_the_published_networks_are_built_without_a_download(
    system, tmp_path_factory, tmp_path, monkeypatch
):
    def built(*_, **__):
        raise Built

    def download(url, *_, **__):
        pytest.fail(f"downloads {url}")

    data = tmp_path / "data"
    data.symlink_to(generated(tmp_path_factory, system, *SCENES[system].split()))
    words = [
        *trainings.words_of(system, data, False),
        *trainings.QUIET,
        f"workspace={tmp_path}/run",
    ]
    if system in trainings.INITIALIZED:
        run("-m", "bench.card.random_weights", system, tmp_path / "weights")
        words = [word.replace("data/../", "") for word in words]  # data is a link
    train = import_module(f"{system}.train")
    monkeypatch.chdir(ROOT)
    monkeypatch.setenv("TORCH_HOME", str(tmp_path / "torch"))
    monkeypatch.setattr(torch.hub, "download_url_to_file", download)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(train, "build_optimizer", built)
    monkeypatch.setattr(sys, "argv", [*words, "workers=0"])
    with NoRandomInit(), pytest.raises(Built):
        train.main()
