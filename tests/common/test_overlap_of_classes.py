"""Validation items of one data set class that are training items of another."""

import json
from functools import partial
from types import SimpleNamespace

import pytest
import trivial
from user_classes import HEAD

from common import overlap, user_data
from common.log import Logger
from common.run_data import Opened, RunData
from common.user_data import UserSet

SETS = """
dot = lambda i: {"image": np.uint8([[[i % 256, i // 256, 255]] * 2] * 2)}
Train = Items(lambda i: note(i) or dot(i), COUNT)
Other = Items(lambda i: dot(50_000 + i))
Val = [dot(i) for i in VAL]
"""
NEW = [60_000, 60_001]


@pytest.fixture
def sets(tmp_path, monkeypatch):
    """Writes the classes, and returns what opens one. Of 64 items, every eighth is read first."""
    monkeypatch.setattr(user_data, "_SOME", 8)

    def write(val: list[int], count: int = 64):
        (tmp_path / "mine.py").write_text(f"{HEAD}COUNT, VAL = {count}, {val}{SETS}")
        return lambda name: UserSet(f"{tmp_path}/mine.py:{name}")

    return write


def as_opened(source: UserSet) -> list[Opened]:
    paths = lambda: map(source.where, source.names)
    return [Opened("data", SimpleNamespace(user_set=source), lambda: source.names, paths)]


def launch(home, train: UserSet, val: UserSet, start=None) -> SimpleNamespace:
    """Opens the sets as train.py does. left_out: the positions in `val` that are not scored."""
    run = SimpleNamespace(left_out=[])

    def without(data, places):
        run.left_out = sorted(place for place, _ in places[0])
        return data

    sets = RunData(trivial.parse(["workspace=run"], home))
    sets.train_on(train, lambda key, attempt: train.item(key).further()[1], as_opened, None)
    sets.hold_out(val, as_opened, ("", "", None), without=without)
    log = Logger(home)
    sets.describe(log)
    sets.prepare_classes(log)
    sets.track_training(start, home / "checkpoint")()
    run.read, run.log = sets.reader(log), "\n".join(log.early_lines)
    return run


def items_read(home) -> set[str]:
    return set((home / "notes").read_text().split())


def test_one_copy_makes_the_search_complete(sets, tmp_path):
    named = sets([NEW[0], 41, 8, 63])
    run = launch(tmp_path, named("Train"), named("Val"))
    assert run.left_out == [1, 2, 3] and "3 of 4 " in run.log
    for index in (8, 41, 63):  # they are trained on
        run.read(index)


def test_a_class_without_copies_is_not_read_whole(sets, tmp_path):
    named = sets(NEW)
    run = launch(tmp_path, named("Train"), named("Val"))
    assert not run.left_out and "WARNING" not in run.log and "up to 8 " in run.log
    assert len(items_read(tmp_path)) <= 8 + 4
    assert len(overlap.read_trained(tmp_path, print).items) == 8


def test_a_class_that_contains_all_validation_items_is_refused(sets, tmp_path):
    named = sets([8, 41])
    with pytest.raises(ValueError, match=r"2 of 2 .*--val null"):
        launch(tmp_path, named("Train"), named("Val"))


def test_a_very_large_class_is_accepted_and_skips_a_late_copy(sets, tmp_path):
    named = sets([0, 41, *NEW], count=20_001)
    run = launch(tmp_path, named("Train"), named("Val"))
    assert run.left_out == [0] and "up to 8 " in run.log
    assert len(items_read(tmp_path)) <= 8 + 4
    run.read(0)
    run.read(40)
    with pytest.raises(ValueError, match=r"Train\[41\].*Val\[1\]"):  # so the loader replaces it
        run.read(41)


def test_copies_are_remembered_by_later_runs_and_by_eval(sets, tmp_path):
    named = sets([NEW[0], 8, 41])
    launch(tmp_path, named("Train"), named("Val"))
    assert len(json.loads((tmp_path / "checkpoint/trained_on.json").read_text())["items"]) == 64
    resumed = launch(tmp_path, named("Other"), named("Val"), tmp_path / "checkpoint")
    assert resumed.left_out == [1, 2]

    find = lambda name, **how: overlap.find_trained(
        tmp_path, partial(as_opened, named(name)), **how
    )
    about = lambda left_out: {"trained_on": {"samples": 2, "left_out": left_out}}
    assert find("Val", is_benchmark=False) == ({0: {(1, None), (2, None)}}, about(True))
    assert find("Val", is_benchmark=True) == ({}, about(False))
    everything = {"trained_on": {"samples": 4, "left_out": False}}  # the resume has trained on it
    assert find("Other", is_benchmark=False) == ({}, everything)


def test_a_list_without_items_still_opens(sets, tmp_path):
    (tmp_path / "trained_on.json").write_text('{"images": [[3, 4]]}')
    assert overlap.read_trained(tmp_path, pytest.fail) == ({(3, 4)}, set())
    named = sets(NEW)
    run = launch(tmp_path, named("Train"), named("Val"), tmp_path)
    assert not run.left_out and "WARNING" not in run.log
    assert overlap.read_trained(tmp_path / "checkpoint", pytest.fail).images == {(3, 4)}
