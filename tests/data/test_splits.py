"""`convert --val` and `index`: a sample stays on its side of the split until --val changes."""

import os
import re
import shutil
from itertools import product
from unittest import mock

import numpy as np
import pytest
from pi3_scenes import write_folder
from repetitions import one_of
from runs import call
from sources import SPLITTING, with_systems
from sources import project as project

from common.files.outputs import Outputs
from lbm.readers import load_pickle
from moge.readers import read_index
from moge.tools import _lists
from moge.tools import data as moge_tool


@with_systems(SPLITTING, "stereo", "moge")
def test_added_and_relabelled_sources_move_nothing(project):
    project.add("b", "c")
    project.convert()
    before = project.samples()
    project.add("a", "z")
    project.relabel("c")
    output = project.convert()
    assert "WARNING" not in output and project.held_out() == ["c"]
    trained = 12 if project.system in ("stereo", "moge") else 3
    assert re.search(rf" {trained} \w+ for training", output)
    after = project.samples()
    is_held = lambda name: name.startswith(("val/", "c/"))
    assert all(after[name] == before[name] for name in before if not is_held(name))
    if project.system == "lbm":
        video = load_pickle(project.out / "tapvid_davis.pkl")["c"]
        assert np.allclose(video["points"] * (32, 24), 3.5)
    else:
        assert any(after[name][1] != before[name][1] for name in before if is_held(name))


@with_systems(SPLITTING, "lbm", "pi3")
def test_another_val_acts_and_names_what_moves(project):
    project.add("a", "b", "c")
    project.convert()
    assert re.search("WARNING.* to validation .*--val: b", project.convert(val=2))
    assert project.held_out() == ["b", "c"]
    assert "WARNING" not in project.convert(val=2)
    assert re.search("WARNING.* to training .*--val: b", project.convert())
    assert project.held_out() == ["c"]


FAILING = {"stereo": ["--codec", "div:0.001"], "pi3": ["--stride", 99]}
ENDINGS = [*product(["lbm", "stereo", "pi3"], [KeyboardInterrupt]), *product(FAILING, [ValueError])]


@pytest.mark.parametrize("system, error", one_of(ENDINGS, ("pi3", KeyboardInterrupt)))
def test_a_command_without_val_that_writes_no_sample_moves_nothing(project, error, monkeypatch):
    project.add("b", "c")
    project.convert()
    project.add("z")
    project.convert()
    with monkeypatch.context() as patch, pytest.raises(error):
        if error is KeyboardInterrupt:
            patch.setattr(Outputs, "resuming", mock.Mock(side_effect=error))
        project.convert(*FAILING[project.system] if error is ValueError else [], val=0)
    assert "WARNING" not in project.convert() and project.held_out() == ["c"]


@with_systems(SPLITTING, "lbm", "moge")
def test_an_emptied_folder_is_split_anew(project):
    project.add("a", "b", "c")
    project.convert()
    for path in project.out.glob("[!.]*"):
        (shutil.rmtree if path.is_dir() else os.unlink)(path)
    shutil.rmtree(project.source / "c")
    project.add("d")
    project.convert()
    assert project.held_out() == ["d"]


@with_systems(SPLITTING, "lbm", "moge")
def test_one_recording_on_both_sides_is_a_warning_and_stays_so(project):
    project.add("b", count=8)
    assert "one recording" in project.convert()
    before = project.samples()
    project.add("a", "c")
    assert "one recording" in project.convert()
    assert project.held_out() == ["b"] and before.items() < project.samples().items()


@pytest.mark.parametrize("system", ["stereo", "moge"])
def test_a_large_last_scene_is_a_warning(project):
    project.add("a", count=2)
    project.add("b", count=9)
    output = project.convert()
    assert project.held_out() == ["b"] and re.search("WARNING.* 9 .*--val 4", output)


# ------------------------------------------------------------------------------ without a record


@with_systems(SPLITTING, "stereo", "pi3")
@pytest.mark.parametrize(("val", "held_out"), [(1, ["c"]), (2, ["c", "z"])])
def test_a_set_without_a_record_of_sources_keeps_its_split(project, val, held_out):
    project.add("b", "c")
    project.convert()
    project.forget_sources()
    project.add("a", "z")
    project.convert(val=val)
    assert project.held_out() == held_out


@with_systems(["lbm", "pi3"], "lbm")
def test_a_raised_val_acts_on_a_set_that_began_with_one_recording(project):
    project.add("a", count=8)
    project.convert()
    project.forget_sources()
    project.add("b", "c", "d")
    project.convert(val=2)
    assert project.held_out() == ["c", "d"]


@pytest.mark.expensive
@pytest.mark.parametrize("system", ["lbm", "moge", "pi3"])
def test_without_a_record_val_counts_what_both_source_folders_hold_out(project):
    project.add("y", "z")
    project.convert()
    project.source = project.source.with_name("second")
    project.add("a", "b", "c")
    project.convert()
    project.forget_sources()
    project.convert(val=2)
    assert project.held_out() == ["c", "z"]


# All converters read the record through common/, so one of them gets every kind of damage
DAMAGES = [("lbm", "all"), ("lbm", "end"), ("lbm", "foreign")]


@pytest.mark.parametrize(
    ("system", "damage"), one_of([*DAMAGES, *product(SPLITTING[1:], ["end"])], *DAMAGES)
)
def test_a_damaged_record_does_not_move_the_split(project, damage):
    project.add("b", "c")
    project.convert()
    before = project.contents()
    record = project.out / ".written/sources.jsonl"
    kept = [line for line in record.read_text().split("\n") if '"name": "b' in line]
    lines = {"all": ["\0\0"], "end": [*kept, '{"name": "c'], "foreign": ["{}", "[1]", "2"]}
    record.write_text("\n".join(lines[damage]))
    project.add("a", "z")
    project.convert()
    assert project.held_out() == ["c"] and before.items() < project.contents().items()


# ------------------------------------------------------------------------------ moge's lists


@with_systems(["moge"])
@pytest.mark.parametrize("has_record", [True, False])
def test_edited_lists_stay(project, has_record):
    project.add("a", "b")
    project.convert()
    if not has_record:
        project.forget_sources()
    edited = {file: lines[:0:-1] for file, lines in _lists.read_lists(project.out).items()}
    for file, lines in edited.items():
        _lists.write_lines(project.out / file, lines)
    project.convert()
    assert _lists.read_lists(project.out) == edited
    project.add("a", count=5)
    project.convert()
    assert _lists.read_lists(project.out)[".train.txt"] == [f"a/000{n}" for n in range(1, 5)]


@with_systems(["moge"])
def test_instances_of_an_interrupted_command_are_listed_by_the_next(project, monkeypatch):
    project.add("a", "b")
    project.convert()
    project.add("a", "c", count=5)
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(_lists, "split_sources", mock.Mock(side_effect=KeyboardInterrupt))
        project.convert()
    project.convert()
    assert len(read_index(project.out, ".train.txt")) == 10


@pytest.mark.parametrize("system", ["moge"])
def test_index_renews_the_split(project):
    project.add("a", "b", "c")
    project.convert()
    (project.out / "a").rename(project.out / "new")
    shutil.copytree(project.out / "c/0000", project.out / "c/more")
    (project.out / ".train.txt").write_text("a/0000\nb/0000\nb/0001\nb/0002\n")
    read_index(project.out, ".train.txt")
    assert "instances in new:" in project.capsys.readouterr().out
    project.tool("index", project.out, "--overwrite")
    lists = _lists.read_lists(project.out)
    assert lists[".train.txt"] == ["b/0000", "b/0001", "b/0002", *(f"new/000{n}" for n in range(4))]
    assert lists[".val.txt"][-1] == "c/more"
    assert "not used: b/0003" in project.capsys.readouterr().out


@with_systems(["moge"])
def test_index_keeps_a_held_out_scene_that_was_away(project):
    project.add("a", "b")
    project.convert()
    before = _lists.read_lists(project.out)
    away = (project.out / "b").rename(project.out.with_name("away"))
    project.tool("index", project.out)
    assert "b/0000, b/0001, b/0002, b/0003" in project.capsys.readouterr().out
    away.rename(project.out / "b")
    project.tool("index", project.out)
    assert _lists.read_lists(project.out) == before


@with_systems(["moge"])
def test_a_training_scene_that_was_away_for_index_is_named_as_unused(project):
    project.add("a", "b", "c")
    project.convert()
    away = (project.out / "a").rename(project.out.with_name("away"))
    project.tool("index", project.out)
    away.rename(project.out / "a")
    (warning,) = [it for it in project.convert("--overwrite").splitlines() if "WARNING" in it]
    assert ".train.txt" in warning and "a/0000" in warning


@pytest.mark.expensive
@pytest.mark.parametrize("count", [0, 1, 3])
def test_skipped_frames_follow_their_scene_only_if_all_of_it_was_moved(count, tmp_path):
    for name in "abc":
        write_folder(tmp_path / "in" / name)
    words = "convert", tmp_path / "in", tmp_path / "out", "--val", 3
    for stride in (1, 2):  # the second conversion reserves every other frame of c
        assert call(moge_tool.main, *words, "--stride", stride) == 0
    files = tmp_path / "out/.train.txt", tmp_path / "out/.val.txt"
    trained, held = (file.read_text().split() for file in files)
    moved = held[:count]
    instead = [name for name in trained if count == 3 and name.startswith("a/")]
    files[0].write_text("\n".join(sorted({*trained, *moved} - {*instead})))
    files[1].write_text("\n".join(held[count:] + instead))
    assert call(moge_tool.main, *words) == 0
    expected = {f"{'a' if instead else 'c'}/{number:03d}" for number in range(6)}
    assert set(files[1].read_text().split()) == expected - set(moved)
