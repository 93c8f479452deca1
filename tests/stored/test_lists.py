"""The trained_on.json that a released version has written still protects its run.

tests/released/lists.py wrote what is opened.
"""

import shutil
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import trivial
from archives import HERE, LISTS
from lists import KINDS, STARTS, write_clips

from common.log import Logger
from common.run_data import Opened, RunData
from common.tools.trained import find_trained
from common.user_data import UserSet
from lbm.dataset import KubricDataset, opened_clips


@pytest.fixture
def home(tmp_path) -> Path:
    shutil.unpack_archive(HERE / LISTS / "lists.tar.xz", tmp_path, filter="data")
    return tmp_path


def left_out(run: Path, held_out: Opened) -> list[int]:
    """By eval.py, by a resume on other training data, and by eval.py after that resume."""
    before, _ = find_trained([run], lambda: [held_out], False)
    sets = RunData(trivial.parse(["workspace=run"], run))
    sets.train_on(None, dict, lambda _: [], None)
    sets.hold_out(held_out, lambda it: [it], ("", "", None), without=lambda _, places: places[0])
    sets.describe(log := Logger(run))
    sets.prepare_classes(log)
    sets.track_training(run / "checkpoint", run / "checkpoint")()
    after, _ = find_trained([run], lambda: [held_out], False)
    assert before == after == {0: sets.held_out}
    return sorted(place for place, _ in sets.held_out)


def test_a_run_on_clips_that_overlap_by_half(home):
    """Its list has the first and the middle frame of each."""
    write_clips(home / "val", (*STARTS, 100))
    shutil.copytree(home / "train", home / "val", dirs_exist_ok=True)  # the files of that time
    assert left_out(home / "clips", opened_clips("val", KubricDataset(home / "val"))) == [0, 1, 2]


@pytest.mark.parametrize("kind", KINDS)
def test_a_run_on_a_class(home, kind, capsys):
    with open(home / "mine.py", "a") as file:
        print(f"Mixed = [{kind}(number) for number in (7, 0, 8, 2)]", file=file)
    source = UserSet(f"{home}/mine.py:Mixed")
    paths = partial(map, source.where, source.names)
    opened = Opened("val", SimpleNamespace(user_set=source), lambda: source.names, paths)
    assert left_out(home / kind, opened) == [1, 3]
    assert capsys.readouterr().out.count("only part of") == 2  # that version did not say
