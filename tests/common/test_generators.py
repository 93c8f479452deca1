"""Workers inherit a user's data set or build their own, and all see the same split."""

from unittest import mock

import numpy as np
import pytest

from common import data, dist
from common.user_data import RepeatCheck, UserSet

FILE = """
from random import uniform
import numpy as np, torch
from numpy.random import rand

at_top = np.random.default_rng()

class Transform:
    pass

class Set:
    held = None
    def __init__(self):
        self.table = []
        self.split = np.random.default_rng(0)
        self.order = self.split.permutation(8)
    def lazily(self, make):
        self.held = self.held or make()
        return self.held
    def __len__(self):
        return 8
    def __getitem__(self, index):
        return {"x": float(DRAW)}
"""
OPENS = " + 0 * self.lazily(lambda: open(__file__)).fileno()"


def opened(folder, draw: str, text: str = FILE) -> UserSet:
    (folder / "mine.py").write_text(text.replace("DRAW", draw))
    source = UserSet(f"{folder}/mine.py:Set")
    source.probe(source.item)
    return source


@pytest.mark.expensive
@pytest.mark.parametrize("opens", ["", OPENS], ids=["inherited", "built again"])
def test_workers_draw_different_numbers_from_the_global_generators(opens, tmp_path):
    source = opened(tmp_path, f"uniform(0, 1) + rand() + torch.rand(()){opens}")
    found = draws_of_workers(source, 4)
    assert len(set(found)) == 4 and found == [source.item(i).value("x") for i in range(4)]


@pytest.mark.parametrize("draw", ["at_top.random()", "self.split.random()"])
def test_a_generator_of_the_class_is_named(draw, tmp_path):
    log = mock.Mock()
    RepeatCheck(opened(tmp_path, draw), log)
    assert "mine.py:Set[0]" in log.text.call_args.args[0]


def draws_of_workers(source: UserSet, count: int) -> list[float]:
    check = RepeatCheck(source, mock.Mock())

    def read(key, attempt):
        check.check_worker()
        return source.item(key).further()[1]

    batches = data.loader(data.Guarded(read), [[i] for i in range(count)], 2)
    return [batch["x"].item() for batch in batches]


@pytest.mark.expensive
def test_workers_inherit_an_unseeded_split(tmp_path):
    source = opened(tmp_path, "self.order[index]", FILE.replace("rng(0)", "rng()"))
    assert draws_of_workers(source, 8) == [source.item(i).value("x") for i in range(8)]


@pytest.mark.expensive
def test_an_unseeded_split_is_refused_if_each_worker_would_draw_its_own(tmp_path):
    text = FILE.replace("self.split.permutation(8)", "at_top.random(8)")
    source = opened(tmp_path, f"self.order[index]{OPENS}", text)
    with pytest.raises(dist.Failure, match=r"mine\.py:Set\[0\]"):
        draws_of_workers(source, 8)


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
    source = opened(tmp_path, "self.order[index]", text)
    assert draws_of_workers(source, 8) == np.random.default_rng(0).permutation(8).tolist()


@pytest.mark.expensive
@pytest.mark.parametrize("opens", ["", OPENS], ids=["inherited", "built again"])
def test_items_may_hold_objects_of_the_files_own_classes(opens, tmp_path):
    text = FILE.replace("float(DRAW)", "DRAW, 'transform': Transform()")
    source = opened(tmp_path, f"rand(){opens}", text)
    read = data.Guarded(lambda key, attempt: source.item(key).further()[1])
    batches = list(data.loader(read, [[0], [1]], 2))
    assert [type(batch["transform"][0]).__name__ for batch in batches] == 2 * ["Transform"]


@pytest.mark.expensive
@pytest.mark.parametrize("opens", ["", OPENS], ids=["inherited", "built again"])
def test_workers_leave_the_temporary_files_of_the_main_process(opens, tmp_path):
    unpacking = f"self.folder = __import__('tempfile').TemporaryDirectory(dir={str(tmp_path)!r})"
    is_there = f"__import__('os').path.isdir(self.folder.name){opens}"
    source = opened(tmp_path, is_there, FILE.replace("self.table = []", unpacking))
    assert draws_of_workers(source, 2) == [1, 1]
    assert source.item(0).value("x") == 1
