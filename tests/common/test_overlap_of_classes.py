"""Validation items of one data set class that are training items of another."""

import json
from collections import Counter
from functools import partial
from types import SimpleNamespace

import pytest
import trivial
from user_classes import HEAD

from common import class_overlap, overlap
from common.data import Skipped
from common.log import Logger
from common.run_data import Opened, RunData
from common.tools.trained import find_trained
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
    monkeypatch.setattr(class_overlap, "_SOME", 8)

    def write(val: list[int], count: int = 64):
        (tmp_path / "mine.py").write_text(f"{HEAD}COUNT, VAL = {count}, {val}{SETS}")
        return lambda name: UserSet(f"{tmp_path}/mine.py:{name}")

    return write


def as_opened(source: UserSet) -> list[Opened]:
    paths = lambda: map(source.where, source.names)
    return [Opened("data", SimpleNamespace(user_set=source), lambda: source.names, paths)]


def read_item(source: UserSet, key: int, attempt: int) -> dict:
    return source.item(key).further()[1]


def launch(home, train: UserSet, val: UserSet, start=None, read=None) -> SimpleNamespace:
    """Opens the sets as train.py does. left_out: the positions in `val` that are not scored."""
    run = SimpleNamespace(left_out=[])

    def without(data, places):
        run.left_out = sorted(place for place, _ in places[0])
        return data

    sets = RunData(trivial.parse(["workspace=run"], home))
    sets.train_on(train, read or partial(read_item, train), as_opened, None)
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
    assert not run.left_out and "WARNING" not in run.log and ": 8 items " in run.log
    assert len(items_read(tmp_path)) <= 8 + 4
    assert len(overlap.read_trained(tmp_path, print).items) == 8


def test_a_class_that_contains_all_validation_items_is_refused(sets, tmp_path):
    named = sets([8, 41])
    with pytest.raises(ValueError, match=r"2 of 2 .*--val null"):
        launch(tmp_path, named("Train"), named("Val"))


def test_a_very_large_class_is_accepted_and_skips_a_late_copy(sets, tmp_path):
    named = sets([0, 41, *NEW], count=20_001)
    run = launch(tmp_path, named("Train"), named("Val"))
    assert run.left_out == [0] and ": 8 items " in run.log
    assert len(items_read(tmp_path)) <= 8 + 4
    run.read(0)
    run.read(40)
    with pytest.raises(Skipped, match=r"Train\[41\].*Val\[1\]"):  # so the loader replaces it
        run.read(41)


def test_copies_are_remembered_by_later_runs_and_by_eval(sets, tmp_path):
    named = sets([NEW[0], 8, 41])
    launch(tmp_path, named("Train"), named("Val"))
    assert len(json.loads((tmp_path / "checkpoint/trained_on.json").read_text())["items"]) == 64
    resumed = launch(tmp_path, named("Other"), named("Val"), tmp_path / "checkpoint")
    assert resumed.left_out == [1, 2]

    find = lambda name, **how: find_trained([tmp_path], partial(as_opened, named(name)), **how)
    about = lambda left_out: {"trained_on": {"samples": 2, "left_out": left_out}}
    assert find("Val", keeps_all=False) == ({0: {(1, None), (2, None)}}, about(True))
    assert find("Val", keeps_all=True) == ({}, about(False))
    everything = {"trained_on": {"samples": 4, "left_out": False}}  # the resume has trained on it
    assert find("Other", keeps_all=False) == ({}, everything)


def test_a_list_without_items_still_opens(sets, tmp_path):
    (tmp_path / "trained_on.json").write_text('{"images": [[3, 4]]}')
    assert overlap.read_trained(tmp_path, pytest.fail) == overlap.Trained(frozenset([(3, 4)]))
    named = sets(NEW)
    run = launch(tmp_path, named("Train"), named("Val"), tmp_path)
    assert not run.left_out and "WARNING" not in run.log
    assert overlap.read_trained(tmp_path / "checkpoint", pytest.fail).images == {(3, 4)}


def classes(home, text: str) -> tuple[UserSet, UserSet]:
    """Opens `Train` and `Val` of a file with this text."""
    (home / "mine.py").write_text(f"{HEAD}{KINDS}{text}")
    return UserSet(f"{home}/mine.py:Train"), UserSet(f"{home}/mine.py:Val")


KINDS = """
dot = lambda i: {"image": np.uint8([[[i % 256, i // 256, 255]] * 2] * 2)}
video = lambda numbers: {"video": np.stack([dot(i)["image"] for i in numbers])}
sequence = lambda numbers, **more: [dot(i) | more for i in numbers]
"""


@pytest.mark.parametrize(
    "kind, frames, is_copy",
    [
        ("video", range(36, 44), True),  # 4 of 8
        ("video", range(37, 45), False),  # 3 of 8
        ("video", range(37, 44), False),  # 3 of 7
        ("video", range(28, 200), True),  # 12 of 172
        ("video", range(29, 200), False),  # 11 of 171
        ("video", [0] * 20 + [100, 101], False),  # a still beginning is one frame
        ("sequence", range(36, 44), True),
        ("sequence", range(37, 45), False),
        ("sequence", range(33, 48), True),  # 4 of the 8 that are compared
        ("sequence", range(34, 49), False),  # 3 of those
        ("sequence", [0] * 6 + [100, 101], False),
    ],
)
def test_a_copy_has_half_or_12_of_its_different_frames_trained_on(tmp_path, kind, frames, is_copy):
    text = f"Train = [{kind}(range(start, start + 5)) for start in range(0, 40, 5)]\n"
    train, val = classes(tmp_path, f"{text}Val = [{kind}({frames}), {kind}([900, 901])]")
    assert launch(tmp_path, train, val).left_out == ([0] if is_copy else [])
    places, _ = find_trained([tmp_path], partial(as_opened, val), False)
    assert places == ({0: {(0, None)}} if is_copy else {})


def test_a_path_that_all_frames_share_identifies_no_sequence(tmp_path):
    """Two parts of one recording."""
    part = "[sequence(range({0}, {0} + 9), path='data/drive.mp4')]"
    train, val = classes(tmp_path, f"Train = {part.format(0)}\nVal = {part.format(9)}")
    assert launch(tmp_path, train, val).left_out == []


# The search reads only sequence 0, and so misses the copy
LATE_SEQUENCE = """
def read(i):
    if Path(__file__).with_name("outage").exists():
        Path(__file__).with_name("outage").unlink()
        raise OSError("Input/output error")
    return sequence(range(100 * i, 100 * i + 30))
Train = Items(read, 3)
Val = [sequence(range(100, 130)), sequence([200, *range(900, 929)])]
"""


def test_no_frame_of_a_late_copy_of_a_sequence_is_trained_on(tmp_path, monkeypatch):
    monkeypatch.setattr(class_overlap, "_SOME", 1)
    train, val = classes(tmp_path, LATE_SEQUENCE)
    run = launch(
        tmp_path, train, val, read=lambda key, _: {"frames": train.frames(key[0], key[1:])}
    )
    assert run.left_out == []
    for t in range(30):
        with pytest.raises(Skipped, match=r"Train\[1\].*Val\[0\]"):
            run.read((1, t))
        run.read((2, t))  # it only begins like a held-out one


END_OF_A_VIDEO = """
Train = [sequence(range(100 * i, 100 * i + 40)) for i in range(2)]
Val = [sequence(range(130, 140)), sequence([139, *range(900, 909)]), sequence(range(800, 810))]
"""


def test_a_part_of_a_training_sequence_is_a_copy(tmp_path):
    train, val = classes(tmp_path, END_OF_A_VIDEO)
    assert launch(tmp_path, train, val).left_out == [0]
    listed = overlap.read_trained(tmp_path, pytest.fail)
    assert listed.unlisted == {train.path}  # of its first sequence, it has eight frames
    found = [class_overlap.is_listed(class_overlap.marks_of(val, i), listed) for i in range(3)]
    assert found == [True, False, False]


def test_a_part_that_the_search_has_missed_is_skipped_once_it_is_met(tmp_path):
    text = "Train = [sequence(range(200))]\nVal = [sequence(range(100, 110)), sequence([900])]"
    train, val = classes(tmp_path, text)
    read = lambda key, _: {"frames": train.frames(key[0], key[1:])}
    run = launch(tmp_path, train, val, read=read)
    assert run.left_out == []
    for t in range(100, 110):
        with pytest.raises(Skipped):
            run.read((0, t))


def test_an_outage_does_not_clear_a_sequence_for_good(tmp_path, monkeypatch):
    monkeypatch.setattr(class_overlap, "_SOME", 1)
    train, val = classes(tmp_path, LATE_SEQUENCE)
    check = class_overlap.OverlapCheck([(train, train.names)], [(val, val.names)], Logger(tmp_path))
    (frame,) = train.frames(1, [1])
    (tmp_path / "outage").touch()
    check.check(frame)
    with pytest.raises(Skipped):
        check.check(frame)


def test_an_unreadable_item_does_not_end_the_search(tmp_path):
    text = "Train = Items(lambda i: dot(6 // i), 4)\nVal = Items(lambda i: dot(2 // i), 3)"
    assert launch(tmp_path, *classes(tmp_path, text)).left_out == [1]


def test_an_unreadable_frame_does_not_hide_a_copy_of_its_sequence(tmp_path):
    text = "Train = [Items(lambda t: dot(840 // t), 8)]\nVal = [*Train, sequence([900])]"
    assert launch(tmp_path, *classes(tmp_path, text)).left_out == [0]


@pytest.mark.parametrize("count", [10, 100])
@pytest.mark.parametrize("is_resumed", [False, True])
def test_a_launch_reads_each_item_once(tmp_path, count, is_resumed):
    """Apart from the four with which it checks that a class repeats itself."""
    text = f"Train = Items(lambda i: note(f'Train{{i}}') or dot(i), {count})\n"
    text += f"Val = Items(lambda i: note(f'Val{{i}}') or dot(2 * i), {count})"
    train, val = classes(tmp_path, text)
    if is_resumed:
        launch(tmp_path, train, val)
        (tmp_path / "notes").unlink()
    run = launch(tmp_path, train, val, tmp_path / "checkpoint")
    assert run.left_out == list(range(count // 2))
    reads = Counter((tmp_path / "notes").read_text().split())
    assert Counter(reads.values()) == {1: 2 * (count - 4), 3: 2 * 4}


@pytest.mark.parametrize("val, is_whole", [(NEW, False), ([8, *NEW], True)])
def test_eval_says_so_if_a_training_class_is_partly_listed(sets, tmp_path, capsys, val, is_whole):
    named = sets(val)
    launch(tmp_path, named("Train"), named("Val"))
    capsys.readouterr()
    _, about = find_trained([tmp_path], partial(as_opened, named("Train")), False)
    assert about["trained_on"]["samples"] == (64 if is_whole else 8)
    assert capsys.readouterr().out.count(f"part of {named('Train')}") == (0 if is_whole else 1)
