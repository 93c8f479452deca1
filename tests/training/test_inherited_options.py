"""The rate that `--lora` gets, and what a run takes from its initial weights or a user's file."""

import json
from functools import partial
from importlib import import_module

import pytest
import runs
import systems
import torch
from fine_tunings import fine_tune
from short_runs import Started
from tiny_moge import V2

from common import config
from common.weights import read_weights
from moge.model import MoGeV2

pytestmark = pytest.mark.expensive


@pytest.fixture
def train(tmp_path_factory):
    return partial(fine_tune, tmp_path_factory)


@pytest.fixture
def start(train, tmp_path_factory):
    """A function that returns the workspace of a new run, which has ended before its first step."""

    def stop(*_):
        raise Started

    def workspace_of(name: str, *words, **options):
        workspace = tmp_path_factory.mktemp("run")
        with pytest.MonkeyPatch.context() as patch, pytest.raises(Started):
            patch.setattr("common.dist.seed_step", stop)
            train(name, workspace, *words, **options)
        return workspace

    return workspace_of


# ------------------------------------------------------------------------------ LoRA's rate

STEPS = 12


def lora_rates(workspace) -> set[float]:
    rows = runs.parts_table(runs.log_of(workspace))
    return {float(rate) for part, _, rate, _ in rows if "LoRA" in part and rate != "frozen"}


@pytest.mark.parametrize("name", systems.NAMES)
def test_lora_learns_at_the_rate_that_it_gets(name, train, tmp_path, monkeypatch):
    """Every step has the same batch and dropout. `small` was trained on such data already."""
    monkeypatch.setattr("common.dist.seed_step", lambda seed, step: torch.manual_seed(seed))
    words = f"--lora 4 --overfit true --val null --steps {STEPS} --max_steps {STEPS} --log_every 1"
    train(name, tmp_path, *words.split())
    rows = runs.metrics(tmp_path)
    assert rows[STEPS]["loss/loss"] < 0.98 * rows[1]["loss/loss"]


@pytest.mark.parametrize("section", ["none", "small", "base"])
@pytest.mark.parametrize("name", systems.NAMES)
def test_every_section_gives_all_factors_a_high_rate(name, section, start):
    """Also those in the encoder, which has a far lower rate in a full fine-tuning.

    `none` is own.yaml as for the published weights.
    """
    words = ["--lora", 2, "--init_section", section]
    words += ["--model.train_conf", "false"] if name == "pi3" else []
    assert min(lora_rates(start(name, *words))) >= 2e-4


@pytest.mark.parametrize("name", systems.NAMES)
def test_a_users_rate_wins_over_that_of_lora(name, start, tmp_path):
    (tmp_path / "mine.yaml").write_text("{lora: 2, lr: 3.0e-6}")
    assert 3e-6 in lora_rates(start(name, "--lora", 2, "--lr", 3e-6))
    assert 3e-6 in lora_rates(start(name, "--config", tmp_path / "mine.yaml"))


@pytest.mark.parametrize("name", systems.NAMES)
def test_only_runs_with_lora_get_its_rate(name, tmp_path):
    def parse(*words: str):
        own = [f"config={name}/configs/own.yaml", "init=official", f"workspace={tmp_path}"]
        return import_module(f"{name}.train").parse([*own, *words])

    (tmp_path / "mine.yaml").write_text("lora: 2")
    in_file = f"config={tmp_path}/mine.yaml"
    assert parse(in_file) == parse("lora=2")
    assert parse(in_file, "lora=null") == parse() != parse("lora=2") | {"lora": None}


# ------------------------------------------------------------------------------ a new head


def test_a_new_head_that_alone_learns_selects_the_best_weights(train, tmp_path):
    """Only the scale head learns, so the score that usually selects them cannot improve."""
    torch.manual_seed(0)
    section = V2 | {"scale_head": None}
    init, workspace = tmp_path / "init.pt", tmp_path / "run"
    torch.save({"model": MoGeV2(**section).state_dict(), "config": section}, init)
    groups = [{"params": {"include": ["scale_head.*"]}, "lr": 0.01}, {"params": {}, "lr": 0.0}]
    loss = {"global": {"function": "affine_invariant_global_loss", "weight": 1}}
    loss["global"]["params"] = {"align_resolution": 4}
    loss["metric_scale"] = {"function": "metric_scale_loss", "weight": 1}
    words = "--init_allow scale_head --data.datasets.0.depth_unit 1 --val.first true --steps 2"
    words = [*words.split(), "--model.scale_head", json.dumps(V2["scale_head"])]
    words += ["--optimizer.params", json.dumps(groups), "--loss", json.dumps({"sfm": loss})]
    words += ["--preserve", "[]"]
    train("moge", workspace, *words, init=init)
    train("moge", workspace, *words, "--max_steps", 2, init=init)  # resumes

    scores = json.loads((workspace / "progress.json").read_text())["scores"]
    errors = {int(step): it["own"]["depth_metric.rel"] for step, it in scores.items()}
    assert len(set(errors.values())) == 3
    assert runs.metrics(workspace)[2]["best/depth_metric.rel"] == min(errors.values())
    assert read_weights(workspace)[1]["step"] == min(errors, key=errors.get)
    first, last = (
        read_weights(it)[0] for it in (workspace / "checkpoint/start.pt", f"{workspace}:2")
    )
    assert {place.split(".")[1] for place in runs.difference(first, last)} == {"scale_head"}


# ------------------------------------------------------------------------------ adopted options


@pytest.mark.parametrize(
    ("name", "key", "value", "stored"),
    [("lbm", "input_size", [384, 512], [192, 256]), ("stereo", "max_disp", 416, 64)],
)
def test_a_value_of_the_users_file_holds_even_if_it_is_the_default(
    start, tmp_path, name, key, value, stored
):
    file = tmp_path / "mine.yaml"
    file.write_text(f"model: {{{key}: {value}}}")
    assert config.read(start(name) / "config.yaml").model[key] == stored
    assert config.read(start(name, "--config", file) / "config.yaml").model[key] == value


def test_values_of_shipped_files_yield_to_the_weights(start, train, tmp_path):
    """own.yaml has `train_conf: false` for `small`, and these weights descend from it."""
    train("pi3", tmp_path, "--model.train_conf", "true", "--val", "null")
    assert config.read(start("pi3", init=tmp_path) / "config.yaml").model.train_conf


def test_a_users_file_overrides_the_views_of_the_weights(train, tmp_path, tmp_path_factory):
    data = systems.tiny_data(tmp_path_factory, "mvdiff")
    options = {"model.sparse_mv_attention": "true", "max_steps": 1, "workers": 0}
    options |= {"model.block_out_channels": "[16,16]", "model.layers_per_block": 1}
    runs.script(*systems.SYSTEMS["mvdiff"].words(data, tmp_path / "four_views", options))
    (tmp_path / "mine.yaml").write_text("{model: {num_views: 6}, validate_every: 0}")
    words = "--config", tmp_path / "mine.yaml"
    train("mvdiff", tmp_path / "run", *words, init=tmp_path / "four_views")
    assert runs.checkpoint(tmp_path / "run", 1)["config"]["num_views"] == 6
