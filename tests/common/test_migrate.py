"""Checkpoints in earlier formats, made here from today's."""

from pathlib import Path

import pytest
import runs
import torch
from trivial import parse
from trivial_runs import home as home
from trivial_runs import steps_in
from trivial_runs import train as train

from common import checkpoint, migrate


def as_format_1(run: Path, step: int, **more) -> None:
    """Rewrites a checkpoint: its parameters have no names, and it has no record of its options."""
    weights, _, rest = checkpoint.files_of(run / "checkpoint", step)
    (optimizer,) = runs.checkpoint(run, step, "optimizer")["optimizers"]
    del optimizer["param_groups"][0]["param_names"]
    torch.save(runs.checkpoint(run, step) | {"format": 1}, weights)
    torch.save({"format": 1, "step": step, "optimizer": optimizer} | more, rest)


@pytest.mark.parametrize("options", [{}, {"checkpoint": "run", "workspace": "new"}])
def test_a_run_without_parameter_names_goes_on(train, options):
    whole = train(workspace="whole")
    train(max_steps=2)
    as_format_1(Path("run"), 2)
    assert train(**options).weights == {step: whole.weights[step] for step in range(3, 9)}


@pytest.mark.parametrize("sums", [[[9.0], [1.0]], {"loss/loss": [9.0, 1.0]}], ids=["0.1", "later"])
def test_a_run_with_old_log_sums_goes_on_and_logs_its_own_steps(train, sums):
    """Old checkpoints hold each rank's sums since the last log line. They tell of two ranks."""
    whole = train(2, workspace="whole")
    train(2, max_steps=2)
    as_format_1(Path("run"), 2, window=[sums, sums])
    assert train().weights == {step: whole.weights[step] for step in (3, 4)}
    losses = [runs.metrics(Path(run))[4]["loss/loss"] for run in ("run", "whole")]
    assert losses[0] == losses[1]


def test_a_released_run_keeps_its_retention(train):
    train(max_steps=5, save_every=1, keep_last=0)
    as_format_1(Path("run"), 5)
    train(max_steps=6, save_every=1)
    assert steps_in("run") == [1, 2, 3, 4, 5, 6]


@pytest.mark.parametrize(
    ("line", "typed", "kept"),
    [
        ("keep_every: 4", None, [2, 4, 6, 7]),
        ("seed: 0", None, [2, 4, 6, 7]),
        ("seed: 0", 4, [4, 7]),
    ],
)
def test_only_an_argument_lets_a_released_run_keep_fewer_steps(train, line, typed, kept):
    """The run does not say that an argument has overridden its config."""
    Path("mine.yaml").write_text(line)
    options = {"config": "mine.yaml", "save_every": 1, "keep_last": 1}
    train(**options, keep_every=2, max_steps=5)
    as_format_1(Path("run"), 5)
    train(**options, keep_every=typed, max_steps=7)
    assert steps_in("run") == kept


def test_the_average_of_8b84466_is_completed_by_the_frozen_weights(tmp_path):
    state = {"model": {"trained": 1, "frozen": 2}, "ema": {"shadows": {"trained": 3}}}
    state |= {"about": {"format": 1}, "step": 2, "optimizer": {}}
    upgraded = migrate.upgrade(state, tmp_path / "checkpoint", parse(["workspace=run"], tmp_path))
    assert upgraded["ema"] == {"trained": 3, "frozen": 2}
