"""A resumed run keeps what an upgrade has changed in own.yaml, and nothing else."""

import pytest
import runs
import torch
from systems import tiny_data
from test_sections import parse, stored_run

from common import config


@pytest.mark.parametrize("name", ["lbm", "stereo", "pi3"])
def test_own_yaml_is_the_same_recipe_from_another_directory(name, tmp_path, monkeypatch):
    began = parse(name, tmp_path, "init=base", "init_section=base_until_0_10")
    stored_run(began)
    monkeypatch.chdir(tmp_path)
    assert parse(name, tmp_path, "init=base") == began


def test_an_edit_applies_where_only_another_section_has_changed(tmp_path):
    defaults = "{workspace: w, checkpoint: latest, init: null, init_section: auto, lr: 1.0}"
    (tmp_path / "default.yaml").write_text(defaults)
    (tmp_path / "earlier.yaml").write_text("changed: {7: [base.lr]}")
    for init, mode, rate in [("small", "varied", 3), ("base", "varied", 2), ("base", "0.10", 2)]:
        words = [
            f"config={tmp_path}/own.yaml",
            f"workspace={tmp_path}/{init}{mode}",
            f"init={init}",
        ]
        (tmp_path / f"{init}{mode}").mkdir()
        (tmp_path / "own.yaml").write_text("{small: {lr: 2.0}, base: {lr: 2.0}}")
        stored_run(config.parse(words, "", tmp_path / "default.yaml"), class_mode=mode)
        (tmp_path / "own.yaml").write_text("{small: {lr: 3.0}, base: {lr: 3.0}}")
        assert config.parse(words, "", tmp_path / "default.yaml").lr == rate


@pytest.mark.expensive
def test_a_command_that_starts_over_gets_todays_recipe(tmp_path, tmp_path_factory):
    data = tiny_data(tmp_path_factory, "moge")
    words = "moge/train.py --config moge/configs/own.yaml init=small checkpoint=none val=null"
    words += " data.replay=0 data.check=false workers=0 accumulation=1 batch_size=1"
    train = lambda *more: runs.script(
        *words.split(), f"data={data}", f"workspace={tmp_path}", *more
    )
    recipe = lambda: config.read(tmp_path / "config.yaml").data.match_aspect

    # As version 0.11 leaves a run
    train("max_steps=1", "data.match_aspect=false")
    saved = runs.checkpoint(tmp_path, 1, "optimizer")
    saved["record"]["first_format"] = 6
    torch.save(saved, tmp_path / "checkpoint/00000001_optimizer.pt")
    assert "the run keeps its data.match_aspect" in train("max_steps=1") and not recipe()

    output = train("max_steps=1", "lr=1e-3")
    assert "starts at step 0" in output and "the run keeps" not in output and recipe()
    assert config.read(tmp_path / "config.yaml").optimizer.params[0].lr == 1e-3
    assert "resume: the command matches" in train("max_steps=2", "lr=1e-3")
