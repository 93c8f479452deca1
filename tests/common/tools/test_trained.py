"""common/tools/trained.py: eval.py leaves out what any of its checkpoints was trained on."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from user_classes import HEAD

from common import overlap
from common.class_overlap import marks_of
from common.run_data import Opened
from common.tools.trained import find_trained
from common.user_data import UserSet


def run_with(folder: Path, **listed) -> Path:
    known = overlap.Trained(**{key: frozenset(value) for key, value in listed.items()})
    overlap.write_trained(folder, known, [], overlap.id_of, pytest.fail)
    return folder


def run_on(folder: Path, *numbers: int) -> Path:
    return run_with(folder, images=[(number, 0) for number in numbers])


def four_images() -> list[Opened]:
    files = overlap.SampleFiles(4, lambda: [(str(number), (number, 0)) for number in range(4)])
    return [Opened("--data", None, list, lambda: "0123", files=files)]


def about(samples: int, left_out: bool) -> dict:
    return {"trained_on": {"samples": samples, "left_out": left_out}}


def test_what_any_run_has_trained_on_is_left_out(tmp_path):
    runs = ["base", run_on(tmp_path / "a", 0, 9), run_on(tmp_path / "b", 0, 2)]
    expected = {0: {(0, None), (2, None)}}, about(2, True)
    assert find_trained(runs, four_images, False) == expected
    assert find_trained(runs[::-1], four_images, False) == expected
    assert find_trained(runs, four_images, keeps_all=True) == ({}, about(2, False))


def test_without_a_list_no_set_is_opened():
    assert find_trained(["base", "small"], pytest.fail, False) == ({}, {})


def test_a_run_may_be_scored_on_its_training_data(tmp_path, capsys):
    runs = ["base", run_on(tmp_path / "a", 0, 1, 2, 3)]
    assert find_trained(runs, four_images, False) == ({}, about(4, False))
    assert "WARNING: 4 of 4 " in capsys.readouterr().out


def test_runs_that_leave_no_sample_between_them_are_refused(tmp_path):
    runs = [run_on(tmp_path / "a", 0, 1), run_on(tmp_path / "b", 2, 3)]
    with pytest.raises(ValueError, match="4 of 4 "):
        find_trained(runs, four_images, False)


@pytest.fixture
def source(tmp_path) -> UserSet:
    (tmp_path / "mine.py").write_text(f"{HEAD}Set = Items(lambda i: note(i) or frame(i), 9)")
    return UserSet(f"{tmp_path}/mine.py:Set")


def as_opened(source: UserSet) -> Opened:
    paths = lambda: map(source.where, source.names)
    return Opened("--data", SimpleNamespace(user_set=source), lambda: source.names, paths)


@pytest.mark.parametrize("limit, scored", [(2, [1, 3]), (None, [1, 3, 4, 5, 6, 7, 8])])
def test_a_class_is_read_once_and_only_as_far_as_it_is_scored(source, tmp_path, limit, scored):
    runs = [run_with(tmp_path / f"{i}", items=marks_of(source, i)["image"]) for i in (0, 2)]
    (tmp_path / "notes").unlink()
    places, found = find_trained(runs, lambda: [as_opened(source)], False, limit)
    assert list(overlap.kept(range(9), places[0])) == scored and found == about(2, True)
    assert (tmp_path / "notes").read_text().split() == list(map(str, range(scored[-1] + 1)))


def test_a_partly_listed_class_is_named_once(source, tmp_path, capsys):
    run = run_with(tmp_path / "a", unlisted=["mine.py:Train"])
    assert find_trained([run], lambda: [as_opened(source)] * 2, False) == ({}, {})
    assert capsys.readouterr().out.count("mine.py:Train") == 1
