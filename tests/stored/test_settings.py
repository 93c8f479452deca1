"""What a resumed run of an earlier version keeps, where the stored runs do not use the option."""

import shutil
from importlib import import_module

import pytest
import runs
import torch
from runs import ROOT
from stored_runs import HERE, check_third_step, stored_run
from systems import NAMES
from torch import nn

from common import checkpoint, config, optim, resume
from common.checkpoint import steps_in
from moge import options as moge


@pytest.fixture
def resumed(tmp_path):
    """A function that gives the options with which a command continues a run of format 11."""

    def options(system: str, stored: dict, *words: str, **record):
        cfg = import_module(f"{system}.options").parse(list(words))
        cfg.checkpoint = "latest"
        config.save(stored, tmp_path / "config.yaml")
        saved = {"step": 2, "about": {"format": 11}, "optimizer": {}, "record": record}
        run = resume._upgraded(saved, tmp_path / "checkpoint", cfg)["run"]
        changes = resume.compare(cfg, run)
        resume.check(changes, cfg.schema, "run", [])
        resume.continue_options(cfg, run, changes)
        return cfg

    return options


def test_a_run_without_parameter_names_that_trained_others_is_refused():
    model = nn.Linear(2, 2)
    moments = torch.optim.AdamW(model.parameters()).state_dict()
    with pytest.raises(ValueError, match="other parameters"):
        optim.load_state_dicts(model, [torch.optim.AdamW([model.bias])], [moments])


@pytest.mark.parametrize(("stored", "expected"), [({}, "train"), ({"bn": "frozen"}, "frozen")])
def test_lbm_keeps_the_batch_statistics_of_a_lora_run(stored, expected, resumed):
    assert resumed("lbm", {"lora": 2} | stored, "lora=2").bn == expected


def test_lbm_keeps_cutting_the_middle_out_of_large_frames(resumed):
    assert resumed("lbm", {"seed": 42}).data.resize is False
    assert resumed("lbm", {"data": {"resize": True}}).data.resize is True


@pytest.mark.parametrize("system", ["stereo", "moge"])
def test_the_average_keeps_its_decay_unless_the_user_changes_it(system, resumed):
    assert resumed(system, {"ema_warmup": False}).ema_warmup is False
    assert resumed(system, {"ema_warmup": False}, "ema_warmup=true").ema_warmup is True


def test_a_lora_run_keeps_its_rate(resumed):
    words = "--config", "lbm/configs/own.yaml", "lora=2"
    record = {"first_format": 11, "command": {"lora": 2, "lr": 5e-5}}
    assert resumed("lbm", {"lora": 2, "lr": 5e-5}, *words, **record).lr == 5e-5


@pytest.mark.parametrize(("start", "init"), [("a.pt", "a.pt"), ("run/00000004.pt", None)])
def test_weights_as_checkpoint_count_as_initial_weights(start, init, resumed):
    """With them, stereo freezes its batch statistics."""
    assert resumed("stereo", {"seed": 0}, checkpoint=start).init == init


def test_only_a_typed_option_lets_a_run_keep_fewer_checkpoints(resumed, tmp_path):
    (tmp_path / "mine.yaml").write_text("keep_last: 1")
    mine = "--config", str(tmp_path / "mine.yaml")
    assert resumed("lbm", {"keep_last": 0}, *mine).keep_last == 0
    assert resumed("lbm", {"keep_last": 0}, *mine, "keep_last=2").keep_last == 2
    assert resumed("lbm", {"keep_last": 1}, "keep_last=null").keep_last is None


def test_an_edit_of_the_users_file_reaches_the_run(resumed, tmp_path):
    (tmp_path / "mine.yaml").write_text("weight_decay: 1.0e-5")
    record = {"first_format": 11, "command": {"weight_decay": 0.1}}
    cfg = resumed("lbm", {"weight_decay": 0.1}, "--config", str(tmp_path / "mine.yaml"), **record)
    assert cfg.weight_decay == 1e-5


def test_a_run_that_went_back_by_a_file_remembers_the_step(tmp_path):
    cfg = import_module("lbm.options").parse([])
    record = {"checkpoint": "run/checkpoint/00000002.pt", "went_back_to": 2}
    saved = {"step": 4, "about": {"format": 11}, "optimizer": {}, "record": record}
    assert resume._upgraded(saved, tmp_path / "checkpoint", cfg)["run"]["checkpoint"] == "2"


@pytest.mark.expensive
@pytest.mark.parametrize("version", ["8b84466", "f27ce82"])
@pytest.mark.parametrize("part", ["_ema", "_optimizer"])
def test_a_part_that_is_missing_from_a_released_run_is_found(tmp_path, version, part):
    stored = ROOT / "tests" / "released" / version / "moge" / "stored.tar.xz"
    shutil.unpack_archive(stored, tmp_path, filter="data")
    folder = tmp_path / "run" / "checkpoint"
    command = moge.parse(["--config", str(folder.with_name("config.yaml"))])
    command.workspace = str(folder.parent)
    assert resume.find_start(command, print)[0]["step"] == 2
    (folder / f"00000002{part}.pt").unlink()
    said = []
    with pytest.raises(checkpoint.Damaged) as error:
        resume.find_start(command, said.append)
    assert f"00000002{part}.pt" in "".join(said) + str(error.value)


@pytest.fixture
def released(tmp_path, copies_allowed):  # these runs validate on their training images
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
