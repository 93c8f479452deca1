"""Workers share a user's data set, and reseed the generators that its items draw from."""

import os

import numpy as np
import pytest

from common import data
from common import ranks
from common import user_code
from common.user_data import UserSet

FILE = """
import random
from functools import cache
from random import uniform
import numpy as np, torch
from numpy.random import rand

def from_torch():
    generator = torch.Generator()
    generator.seed()
    return generator

@cache
def cached():
    return np.random.default_rng()

at_top = np.random.default_rng()

class Transform:
    def __init__(self):
        self.rng = random.Random()

class Set:
    rng = None
    def __init__(self):
        self.table = []
        self.split = np.random.default_rng(0)
        self.order = self.split.permutation(8)
        self.transforms = [Transform()]
    def lazily(self, make, owner=None):
        (owner or self).rng = self.rng or make()
        return self.rng
    def __len__(self):
        return 8
    def __getitem__(self, index):
        return {"x": float(DRAW)}
"""


def opened(folder, draw: str, text: str = FILE) -> UserSet:
    (folder / "mine.py").write_text(text.replace("DRAW", draw))
    source = UserSet(f"{folder}/mine.py:Set")
    source.probe(source.item)
    return source


@pytest.mark.expensive
@pytest.mark.parametrize(
    "draw",
    [
        "self.lazily(np.random.default_rng).random()",
        "self.lazily(np.random.RandomState).rand()",
        "self.lazily(random.Random, Set).random()",
        "torch.rand((), generator=self.lazily(from_torch), dtype=float)",
        "at_top.random()",
        "cached().random()",
    ],
)
def test_workers_draw_different_numbers(draw, tmp_path):
    assert len(set(draws_of_workers(opened(tmp_path, draw), 4))) == 4


@pytest.mark.expensive
def test_long_lists_of_data_hide_no_generator(tmp_path):
    text = FILE.replace("table = []", "table = [list(range(200)) for _ in range(2000)]")
    source = opened(tmp_path, "self.transforms[0].rng.random()", text)
    assert len(set(draws_of_workers(source, 4))) == 4


@pytest.mark.parametrize(
    "draw", ["self.order[index]", "uniform(0, 1) + rand()", "np.random.default_rng().random()"]
)
def test_other_data_sets_stay_shared(draw, tmp_path):
    source = opened(tmp_path, draw)
    built = user_code.built_of(source.file)[source._key]
    user_code.prepare_workers()
    assert user_code.built_of(source.file)[source._key] is built


def draws_of_workers(source: UserSet, count: int) -> list[float]:
    read = data.Guarded(lambda key, attempt: source.item(key).further()[1])
    return [batch["x"].item() for batch in data.loader(read, [[i] for i in range(count)], 2)]


@pytest.mark.expensive
@pytest.mark.parametrize("opens", ["", " + 0 * self.lazily(lambda: open(__file__)).fileno()"])
def test_workers_keep_an_unseeded_split(opens, tmp_path):
    text = FILE.replace("default_rng(0)", "default_rng()")
    source = opened(tmp_path, f"self.order[index] + at_top.random() / 2{opens}", text)
    found = draws_of_workers(source, 8)
    assert [int(x) for x in found] == [int(source.item(i).value("x")) for i in range(8)]
    assert len({round(x % 1, 9) for x in found[2:]}) == 6


@pytest.mark.expensive
def test_workers_keep_a_seeded_split_that_is_drawn_when_a_file_is_opened(tmp_path):
    make = "lambda: (open(__file__), self.split.permutation(8))"
    source = opened(tmp_path, f"self.lazily({make})[1][index]")
    expected = [source.item(i).value("x") for i in range(8)]
    assert draws_of_workers(source, 8) == expected


@pytest.mark.expensive
def test_workers_that_build_a_copy_keep_a_split_drawn_from_the_files_generator(tmp_path):
    text = FILE.replace(
        "self.split.permutation(8)", "at_top.permutation(8); self.f = open(__file__)"
    )
    text = text.replace("at_top = np.random.default_rng()", "at_top = np.random.default_rng(0)")
    source = opened(tmp_path, "self.order[index] + at_top.random() / 2", text)
    found = draws_of_workers(source, 8)
    assert [int(x) for x in found] == np.random.default_rng(0).permutation(8).tolist()
    assert len({round(x % 1, 9) for x in found[2:]}) == 6


@pytest.mark.expensive
def test_a_seeded_generator_differs_between_workers_but_not_between_runs(tmp_path):
    runs = []
    for folder in (tmp_path / "a", tmp_path / "b"):
        folder.mkdir()
        runs.append(draws_of_workers(opened(folder, "self.split.random()"), 4))
    assert runs[0] == runs[1] and len(set(runs[0])) == 4


@pytest.mark.expensive
def test_a_seeded_generator_differs_between_ranks(tmp_path, monkeypatch):
    source = opened(tmp_path, "self.split.random()")
    first = draws_of_workers(source, 4)
    monkeypatch.setattr(ranks, "rank", lambda: 1)
    assert set(first).isdisjoint(draws_of_workers(source, 4))


@pytest.mark.expensive
def test_a_second_data_set_does_not_hide_the_draws_of_the_first(tmp_path):
    text = FILE.replace("DRAW", "at_top.random()") + "Other = [{'x': 0}]"
    (tmp_path / "mine.py").write_text(text)
    source = UserSet(f"{tmp_path}/mine.py:Set")
    source.item(0)
    UserSet(f"{tmp_path}/mine.py:Other")
    assert user_code.draws_from_own_generator(source.file)


@pytest.mark.expensive
def test_items_may_hold_objects_of_the_files_own_classes(tmp_path):
    text = FILE.replace("float(DRAW)", "DRAW, 'transform': self.transforms[0]")
    source = opened(tmp_path, "at_top.random()", text)
    read = data.Guarded(lambda key, attempt: source.item(key).further()[1])
    batches = list(data.loader(read, [[0], [1]], 2))
    assert [type(batch["transform"][0]).__name__ for batch in batches] == 2 * ["Transform"]
    assert batches[0]["x"] != batches[1]["x"]


@pytest.mark.expensive
def test_workers_leave_the_temporary_files_of_the_main_process(tmp_path):
    unpacking = "self.folder = __import__('tempfile').TemporaryDirectory()\n        self.table ="
    source = opened(tmp_path, "at_top.random()", FILE.replace("self.table =", unpacking))
    read = data.Guarded(lambda key, attempt: source.item(key).further()[1])
    assert len(list(data.loader(read, [[0]], 1))) == 1
    dataset, _ = user_code.built_of(source.file)[source._key]
    with dataset.folder as folder:
        assert os.path.isdir(folder)
