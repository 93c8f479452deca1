"""Best weights that are chosen anew among the saved steps are the averaged ones, as scored."""

from functools import partial
from pathlib import Path

import pytest
import trivial
from trivial_runs import home as home
from trivial_runs import table, weight_in
from trivial_runs import train as train


@pytest.fixture
def averaging(train):
    """A run that keeps all its steps, and whose error falls up to the last."""
    return partial(train, ema=True, lr=0.1, keep_last=0)


def assert_best(step: int, first: trivial.Outcome) -> None:
    assert table()["best"] == step
    assert weight_in("run/checkpoint/best.pt") == first.kept[step] != first.weights[step]
    assert table()["scores"][str(step)]["own"]["error"] == trivial.error_of(
        first.kept[step], [2, 3]
    )


def test_after_going_back(averaging):
    first = averaging()
    assert_best(8, first)
    averaging(checkpoint=4, max_steps=4)
    assert_best(4, first)
    assert list(table()["scores"]) == ["2", "4"]


def test_by_another_score(averaging):
    first = averaging()
    averaging(val__select_by="size")
    assert_best(2, first)
    assert list(table()["scores"]) == ["2", "4", "6", "8"]


def test_after_the_loss_of_best_pt(averaging):
    first = averaging()
    scores = table()["scores"]
    Path("run/checkpoint/best.pt").unlink()
    averaging()
    assert_best(8, first)
    assert table()["scores"] == scores and not Path("run/earlier_1").exists()
