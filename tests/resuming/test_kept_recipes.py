"""A run of a released version keeps its recipe and its retention, whatever the files say today."""

import shutil
from importlib import import_module

import pytest
import runs
from runs import ROOT
from stored_runs import HERE, check_third_step, stored_run
from systems import NAMES

from common import config
from common.checkpoint import steps_in


@pytest.fixture
def released(tmp_path):
    """released(version): the command of moge's stored run, unpacked to tmp_path/home/run."""
    data = shutil.copytree(HERE / "data", tmp_path / "data")
    return lambda version: stored_run(version, "moge", data, tmp_path / "home")


@pytest.mark.expensive
@pytest.mark.parametrize("version", ["a23c528", "d2b4151"])
def test_a_released_run_keeps_its_recipe_when_the_shipped_file_changes(version, released, tmp_path):
    """It began with the tiny.yaml of its day, whose EMA had no warm-up."""
    script, _, _, *words = released(version)
    words = ["--config", str(ROOT / "moge/configs/tiny.yaml"), *words]
    assert import_module("moge.options").parse(words).ema_warmup
    runs.script(script, *words, "max_steps=3")
    check_third_step(tmp_path / "home")
    assert config.read(tmp_path / "home/run/config.yaml").ema_warmup is False


@pytest.mark.expensive
def test_a_released_run_keeps_its_retention(released, tmp_path):
    words = released("d2b4151")
    stored = tmp_path / "home/run/config.yaml"
    stored.write_text(stored.read_text().replace("keep_last: 3", "keep_last: 0"))
    runs.script(*words, "save_every=1", "max_steps=5")
    assert steps_in(stored.parent / "checkpoint") == [2, 3, 4, 5]


@pytest.mark.parametrize("name", NAMES)
def test_a_users_copy_of_a_released_own_yaml_keeps_its_values(name):
    path = HERE / "a23c528" / name / "own.yaml"
    cfg = import_module(f"{name}.options").parse(["--config", str(path), "--init", "small"])
    stated = config.read(path)
    stated |= stated.get("small") or {}
    keys = stated.keys() & {"steps", "batch_size", "accumulation", "validate_every", "patience"}
    assert keys and {key: cfg[key] for key in keys} == {key: stated[key] for key in keys}
