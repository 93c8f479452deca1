"""Programs as users have written them against released versions: see tests/released/programs.

With CHECKOUT=FOLDER in the environment they run on that checkout, to see what a version could do.
"""

import os
import shutil
import subprocess
import zipfile
from pathlib import Path

import pytest
import torch
import runs
from systems import SYSTEMS, tiny_data
from test_released import stored_run

PROGRAMS = runs.ROOT / "tests" / "released" / "programs"
SHORT = {"workers": 0, "vis_every": 0, "accumulation": 1}


def python(*words, **options) -> str:
    if "CHECKOUT" not in os.environ:
        return runs.run(*words, **options)
    folder = Path(os.environ["CHECKOUT"])
    command = runs.command(*words, **options)
    return subprocess.check_output(command, cwd=folder, env=runs.ENV, text=True)


@pytest.mark.parametrize("name", SYSTEMS)
def test_a_subclass_with_its_own_read(name, tmp_path, tmp_path_factory):
    options = SHORT | {"batch_size": 4, "max_steps": 2}
    _, *words = SYSTEMS[name].words(tiny_data(tmp_path_factory, name), tmp_path, options)
    output = python(PROGRAMS / "subclass.py", name, *words)
    assert runs.metrics(tmp_path)[2]["train/bad_samples"] == 0, output
    assert "not in all training samples" not in output


SCRIPTED = ["scripted.py"] if hasattr(torch.jit, "script") else []  # removed in PyTorch 2.16


@pytest.mark.parametrize("program", [*SCRIPTED, "compiled.py"])
def test_losses_are_scripted_and_compiled(program):
    python(PROGRAMS / program)  # which compares them with the eager losses


def test_a_strict_reader_of_the_metrics(tmp_path, tmp_path_factory):
    """A run that resumes without validation has no best score any more."""
    system = SYSTEMS["moge"]
    data = tiny_data(tmp_path_factory, "moge")
    python(*system.words(data, tmp_path, SHORT, system.validate, {"max_steps": 2}))
    for steps in (3, 4):
        python(*system.words(data, tmp_path, SHORT, {"max_steps": steps}))
    steps = python(PROGRAMS / "strict_json.py", tmp_path / "metrics.jsonl").split()
    assert set(steps) == {"1", "2", "3", "4"}


# ------------------------------------------------------------------------------ broken by 0.10
# A program asserts what it expects, and `python` that it ends with 0


@pytest.fixture
def one_step(tmp_path, tmp_path_factory):
    """A function that gives the command of a system's first step, into tmp_path/run."""

    def words(name: str, *options: dict) -> list[str]:
        data = tiny_data(tmp_path_factory, name)
        return SYSTEMS[name].words(data, tmp_path / "run", SHORT, {"max_steps": 1}, *options)

    return words


@pytest.mark.parametrize("program", ["lora_batch_norm.py", "saved_unet.py", "own_tensors.py"])
def test_a_program_of_0_9(program):
    python(PROGRAMS / program)


def test_replaced_readers_are_called(tmp_path_factory):
    python(PROGRAMS / "own_reader.py", tiny_data(tmp_path_factory, "moge"))


def test_a_layer_outside_autocast(tmp_path_factory):
    videos = tiny_data(tmp_path_factory, "lbm") / "tapvid_davis.pkl"
    options = "--checkpoint small --device cpu --amp bf16 --no_check".split()
    python(PROGRAMS / "float32_layer.py", "--data", videos, *options)


def test_the_published_guidance(one_step, tmp_path, tmp_path_factory):
    python(*one_step("mvdiff", SYSTEMS["mvdiff"].validate, {"val.guidance": "[1.0,3.0]"}))
    data = tiny_data(tmp_path_factory, "mvdiff")
    python(PROGRAMS / "published_guidance.py", tmp_path / "run", data, tmp_path / "out")


@pytest.mark.parametrize("options", [{}, {"ranks": 2}], ids=["one", "two"])
def test_private_settings_of_a_host_project(options, one_step, tmp_path):
    python(PROGRAMS / "host_project.py", tmp_path / "host", *one_step("moge")[1:], **options)
    kept = [name for path in tmp_path.rglob("*.zip") for name in zipfile.ZipFile(path).namelist()]
    assert 1 in runs.metrics(tmp_path / "run") and "mine/local_settings.py" not in kept


@pytest.mark.parametrize("name, program", [("moge", "seed_by_rank.py"), ("pi3", "large_index.py")])
def test_a_program_on_two_ranks(name, program, one_step, tmp_path):
    python(PROGRAMS / program, *one_step(name)[1:], ranks=2)
    assert 1 in runs.metrics(tmp_path / "run")


def resumed(name: str, folder: Path, *options) -> str:
    """The weights of a run of 0.9 that has been resumed twice."""
    data = shutil.copytree(PROGRAMS.with_name("data"), folder / "data")
    words = stored_run("08b5cf4", name, data, folder / "home")
    for steps in (3, 4):
        python(*words, *options, f"max_steps={steps}")
    return f"{folder}/home/run:4"


def memory_size(weights, *options) -> int:
    words = ["--checkpoint", weights, "--data", "unused", "--no_check", *options]
    return int(python(PROGRAMS / "memory_size.py", *words).split()[-1])


def test_a_resumed_stereo_run_keeps_its_iterations(tmp_path):
    python(PROGRAMS / "iterations.py", resumed("stereo", tmp_path), tmp_path / "a.onnx")


def test_a_resumed_lbm_run_keeps_its_memory(tmp_path, tmp_path_factory):
    videos = tiny_data(tmp_path_factory, "lbm") / "tapvid_davis.pkl"
    assert memory_size(resumed("lbm", tmp_path, f"val.root={videos}", "val.memory_size=2")) == 20


def test_an_export_has_16_iterations(one_step, tmp_path):
    python(*one_step("stereo", {"val.iters": 32}))
    python(PROGRAMS / "iterations.py", tmp_path / "run", tmp_path / "a.onnx")


def test_a_named_set_has_its_published_memory(one_step, tmp_path):
    python(*one_step("lbm", SYSTEMS["lbm"].validate))
    assert memory_size(tmp_path / "run", "--dataset", "kinetics") == 36


# ------------------------------------------------------------------------------ programs of 0.10


def test_training_leaves_the_attributes_of_a_model_alone(one_step):
    python(PROGRAMS / "own_attributes.py", *one_step("lbm")[1:])
