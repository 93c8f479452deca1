"""What a resumed run of an earlier version keeps, where the stored runs do not use the option."""

from importlib import import_module

import pytest
import torch
from torch import nn

from common import config, migrate, optim, resume


@pytest.fixture
def resumed(tmp_path):
    """A function that gives the options with which a command continues a run of format 11."""

    def options(system: str, stored: dict, *words: str, **record):
        cfg = import_module(f"{system}.options").parse(list(words))
        cfg.checkpoint = "latest"
        config.save(stored, tmp_path / "config.yaml")
        saved = {"step": 2, "about": {"format": 11}, "optimizer": {}, "record": record}
        run = migrate.upgrade(saved, tmp_path / "checkpoint", cfg)["run"]
        changes = resume.compare(cfg, run)
        resume.check(changes, "run", [])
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
    assert migrate.upgrade(saved, tmp_path / "checkpoint", cfg)["run"]["checkpoint"] == "2"
