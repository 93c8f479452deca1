"""A script that a notebook or another program calls leaves its process as it was, however it ends.

The checks are in host_program.py, which is such a program.
"""

import json
import platform
import subprocess
from itertools import product

import pytest
import runs
import torch
from edits import Edited, each, only, same_state
from repetitions import long_only, repetition
from runs import metrics, once, run
from systems import SYSTEMS, tiny_data

ENDINGS = ("normal", "error", "ctrl_c")
EVAL = {
    "lbm": "--data {data}/tapvid_davis.pkl",
    "stereo": "--data {data}/val --iters 1",
    "moge": "--data {data} --split .val.txt",
    "pi3": "--data {data}/val --kind tartanair --metrics depth",
    "mvdiff": "--data {data} --steps 1 --limit 1",
}
INFER = {
    "lbm": "{data}/movi_f/0000/frames --grid 2",
    "stereo": "{data}/val/left/rgb/0000.jpg {data}/val/right/rgb/0000.jpg --iters 1",
    "moge": "{data}/val/0000/image.jpg",
    "pi3": "{data}/scene000/scene000/Easy/P000/image_left",
    "mvdiff": "{data}/000/00000/rgb_000_front.png --steps 1",
}
SHORT = {"max_steps": 2, "accumulation": 1}


def host(function: str, *arguments, **how) -> str:
    text = json.dumps(arguments, default=str)
    return run("tests/cli/host_program.py", function, text, **how)


@pytest.fixture
def data(name, tmp_path_factory):
    return tiny_data(tmp_path_factory, name)


@pytest.fixture
def training(name, data):
    """training(options, ...): the command of two steps, with a data worker."""
    return lambda *options: SYSTEMS[name].words(data, "{out}", SHORT, *options)


@pytest.fixture
def weights(name, data, tmp_path_factory):
    make = lambda folder: run(*SYSTEMS[name].words(data, folder, SHORT, {"max_steps": 1}))
    return once(tmp_path_factory, f"one_step_{name}", make)


def losses(workspace) -> list[float]:
    return [row["loss/loss"] for row in metrics(workspace).values()]


@pytest.mark.expensive
@each("moge", "mvdiff")
def test_main_of_train(training, tmp_path):
    words = training({"deterministic": "true", "allow_tf32": "false"})
    host("gives_back", words, tmp_path, [f"main {ending}" for ending in ENDINGS])


@pytest.mark.expensive
@each("moge", repeated=())
def test_train_as_a_notebook_runs_it(name, training, tmp_path):
    """With a validation, and with TF32 set in the way of newer versions of PyTorch."""
    has_new_tf32 = hasattr(torch.backends.cudnn, "conv")
    words = training(SYSTEMS[name].validate)
    host("gives_back", words, tmp_path, [f"runpy {ending}" for ending in ENDINGS], has_new_tf32)


@pytest.mark.expensive
@pytest.mark.parametrize(
    "name, script",
    [
        ("lbm", "infer"),
        *product(["moge", "pi3"], ["eval", "infer"]),
        *long_only(("lbm", "eval"), *product(["stereo", "mvdiff"], ["eval", "infer"])),
    ],
)
def test_eval_and_infer(name, script, data, weights, tmp_path):
    options = (EVAL if script == "eval" else INFER)[name].format(data=data).split()
    out = "{out}.json" if script == "eval" else "{out}"
    words = [f"{name}/{script}.py", *options, "--checkpoint", weights, "--out", out]
    cases = ["main normal", "main ctrl_c", "runpy error"]
    if name == "lbm":
        cases += ["main error", "runpy normal", "runpy ctrl_c"]
    host("gives_back", words, tmp_path, cases)


def test_the_settings_of_the_compiler():
    host("compiling")


@pytest.mark.expensive
@only("pi3")
def test_on_a_gpu(training, tmp_path):
    words = training({"deterministic": "true", "max_steps": 1, "compile": "off"})
    assert "cuda:0" in host("gives_back_the_gpu", words, tmp_path, gpu="h100")


@pytest.mark.expensive
@each("moge", repeated=())
def test_outside_the_main_thread(training, tmp_path):
    host("in_a_thread", training(), tmp_path)
    main, thread = tmp_path / "main" / "out", tmp_path / "thread" / "out"
    assert losses(thread) == losses(main)
    same_state(thread, main, 2)


@pytest.mark.expensive
@only("pi3")
@pytest.mark.parametrize("way", ["main", *long_only("runpy")])
def test_twice_on_two_ranks(way, training, tmp_path):
    host("twice", training({"workers": 0}), tmp_path, way, ranks=2)
    same_state(tmp_path / "first" / "out", tmp_path / "second" / "out", 2)


@pytest.mark.expensive
@only("pi3")
def test_a_program_keeps_what_its_own_start_has_set(training, tmp_path):
    host("keeps_its_own_start", training({"max_steps": 1, "workers": 0}), tmp_path)


@repetition
@only("lbm")
@pytest.mark.parametrize("way", ["file", *long_only("module")])
def test_a_script_that_python_has_started_sets_malloc(name, way, tmp_path, tmp_path_factory):
    """Not forked, as the frames of forks.py would make it a guest."""
    assert platform.libc_ver()[0] == "glibc", "needs glibc"  # see machine.missing_tool
    trainer = Edited(name, tmp_path, tmp_path_factory)
    code = "from host_program import maps_large_blocks; sys.exit(10 + maps_large_blocks())"
    trainer.after("device = dist.local_device(", code)
    file, *options = trainer.words("run")
    words = [file] if way == "file" else ["-m", "lbm.train"]
    env = runs.ENV | {"PYTHONPATH": str(runs.ROOT / "tests" / "cli")}
    assert subprocess.run(runs.command(*words, *options), cwd=tmp_path, env=env).returncode == 10
