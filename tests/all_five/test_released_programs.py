"""Programs as users have written them against released versions: see tests/released/programs.

With CHECKOUT=FOLDER in the environment they run on that checkout, to see what a version could do.
"""

import os
import subprocess
from pathlib import Path

import pytest
import torch
import runs
from systems import SYSTEMS, tiny_data

PROGRAMS = runs.ROOT / "tests" / "released" / "programs"
SHORT = {"workers": 0, "vis_every": 0, "accumulation": 1}


def python(*words) -> str:
    if "CHECKOUT" not in os.environ:
        return runs.run(*words)
    folder = Path(os.environ["CHECKOUT"])
    return subprocess.check_output(runs.command(*words), cwd=folder, env=runs.ENV, text=True)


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
    assert "Error" not in python(PROGRAMS / program)


def test_a_strict_reader_of_the_metrics(tmp_path, tmp_path_factory):
    """A run that resumes without validation has no best score any more."""
    system = SYSTEMS["moge"]
    data = tiny_data(tmp_path_factory, "moge")
    python(*system.words(data, tmp_path, SHORT, system.validate, {"max_steps": 2}))
    for steps in (3, 4):
        python(*system.words(data, tmp_path, SHORT, {"max_steps": steps}))
    steps = python(PROGRAMS / "strict_json.py", tmp_path / "metrics.jsonl").split()
    assert set(steps) == {"1", "2", "3", "4"}
