"""A run's config.yaml means its own folder, and its scores are of its present validation data."""

import json
import shutil
from pathlib import Path

import pytest
import trivial
from trivial_runs import files_in, steps_in
from trivial_runs import home as home
from trivial_runs import train as train


def train_by_file(folder: str, kill_after: int | None = None, **options) -> trivial.Outcome:
    options["config"] = f"{folder}/config.yaml"
    outcome = trivial.train(Path(), options, kill_after=kill_after)
    assert not (outcome.refusal or outcome.failure)
    return outcome


def edit_workspace(folder: str, name: str) -> None:
    file = Path(folder, "config.yaml")
    lines = [it for it in file.read_text().splitlines() if not it.startswith("workspace:")]
    file.write_text("\n".join([*lines, f"workspace: {name}"]))


@pytest.mark.parametrize("steps", [1, 3], ids=["before its first save", "after it"])
def test_a_copy_trains_itself(steps, train):
    assert train(kill_after=steps).was_killed
    shutil.copytree("run", "copy")
    before = files_in(Path("run"))
    assert train_by_file("copy").first_step == steps - 1
    assert steps_in("copy")[-1] == 8 and files_in(Path("run")) == before


@pytest.mark.parametrize("steps", [1, 3], ids=["before its first save", "after it"])
def test_so_does_the_copy_of_a_run_that_was_moved_and_killed(steps, train):
    train(kill_after=steps)
    Path("run").rename("moved")
    assert train_by_file("moved", kill_after=1).was_killed  # before its next save
    shutil.copytree("moved", "copy")
    before = files_in(Path("moved"))
    train_by_file("copy")
    assert steps_in("copy")[-1] == 8 and files_in(Path("moved")) == before
    assert not Path("run").exists()


@pytest.mark.parametrize("steps", [1, 3], ids=["before its first save", "after it"])
def test_an_edited_workspace_is_followed(steps, train):
    train(kill_after=steps)
    edit_workspace("run", "second")
    before = files_in(Path("run"))
    assert train_by_file("run").first_step == 0
    assert steps_in("second")[-1] == 8 and files_in(Path("run")) == before


def scores_in(folder: str) -> dict[str, dict]:
    return json.loads(Path(folder, "progress.json").read_text())["scores"]


@pytest.mark.parametrize("step", [2, 6], ids=["before the best step", "after it"])
def test_a_fork_keeps_no_score_of_other_validation_data(step, train):
    options = {"validate_every": 1, "keep_last": 0, "lr": 0.1}
    train(**options)
    Path("far.json").write_text("[20, 30]")
    fork = train(
        **options, workspace="fork", checkpoint=f"run:{step}", val__root="far.json", patience=2
    )
    assert max(fork.weights) == 8  # each of its scores is its best
    assert all(row["own"]["error"] > 100 for row in scores_in("fork").values())


def test_a_fork_on_the_same_data_keeps_the_scores_that_its_best_weights_confirm(train):
    train(validate_every=1, keep_last=0)
    best = json.loads(Path("run/progress.json").read_text())["best"]
    assert 1 < best < 7
    train(validate_every=1, workspace="fork", checkpoint=f"run:{best + 1}")
    assert scores_in("fork") == scores_in("run")


def test_a_resume_refuses_only_a_change_without_effect(train):
    assert not train(max_steps=1, ema=False).refusal
    assert "ema_decay" in train(max_steps=2, ema=False, ema_decay=0.123).refusal
    assert not train(max_steps=2, ema=False, lr=0.0123).refusal
