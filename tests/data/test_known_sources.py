"""`tools/data.py convert` remembers its sources, and continues after an interruption."""

import os
import shutil
import signal
from importlib import import_module
from itertools import product

import numpy as np
import pytest
import runs
from pi3_scenes import write_scannet
from repetitions import one_of
from sources import ALL, OPTIONS, SPLITTING, refusal, relabel
from sources import project as project

from common import verdict
from common.files.outputs import InTheWay, Stage
from moge.readers import read_index
from moge.tools import _lists
from pi3.tools import data as pi3_tool


@pytest.mark.parametrize("system", one_of(ALL, "lbm", "pi3"))
def test_a_copied_tree_is_not_converted_again(project):
    project.add("b", "c", "d")
    assert "WARNING" not in project.convert()
    before = project.samples()
    moved = shutil.copytree(
        project.source, project.source.with_name("x"), copy_function=shutil.copy
    )
    shutil.rmtree(project.source)
    project.source = moved
    assert "WARNING" not in project.convert() and project.samples() == before


@pytest.mark.parametrize("system", one_of(ALL, "stereo", "moge"))
def test_a_renamed_source_is_refused_until_it_has_its_name_again(project):
    project.add("b", "c", "d")
    project.convert()
    before = project.samples()
    renamed = (project.source / "d").rename(project.source / "a")
    with pytest.raises(InTheWay, match=r"in.a\b.* d\b"):
        project.convert()
    assert project.samples() == before and not refusal(project.out)
    renamed.rename(project.source / "d")
    assert "WARNING" not in project.convert() and project.samples() == before


@pytest.mark.parametrize("system", one_of(["moge", "pi3"], "moge"))
def test_a_renamed_source_is_refused_with_another_stride_too(project, monkeypatch):
    project.add("a", "b", count=19)
    options = OPTIONS.get(project.system, [])
    monkeypatch.setitem(OPTIONS, project.system, [*options, "--stride", 2])
    project.convert()
    (project.source / "b").rename(project.source / "c")
    monkeypatch.setitem(OPTIONS, project.system, [*options, "--stride", 3])
    with pytest.raises(InTheWay, match=r"in.c\b.* b\b"):
        project.convert()


@pytest.mark.parametrize("system", ["stereo"])
def test_overwrite_does_not_train_on_renamed_held_out_pairs(project, monkeypatch):
    project.add("b", "c", "d")
    project.convert()
    (project.source / "d").rename(project.source / "a")
    monkeypatch.setitem(OPTIONS, "stereo", [*OPTIONS.get("stereo", []), "--overwrite"])
    with pytest.raises(InTheWay, match=r"in.a\b.* d\b"):
        project.convert()


@pytest.mark.parametrize("system", one_of(["lbm", "moge", "pi3"], "pi3"))
def test_overwrite_does_not_train_on_a_held_out_source_under_another_name(project, monkeypatch):
    project.add("a", "b")
    project.convert()
    before = project.samples()
    shutil.rmtree(project.source / "a")
    (project.source / "b").rename(project.source / "a")
    monkeypatch.setitem(OPTIONS, project.system, [*OPTIONS.get(project.system, []), "--overwrite"])
    with pytest.raises(InTheWay, match=r"in.a\b.* b\b"):
        project.convert()
    assert project.samples() == before


@pytest.mark.parametrize("system", one_of(ALL, "stereo", "lbm"))
def test_a_new_version_converts_everything_again_and_keeps_the_split(project, monkeypatch):
    """A release that mends a converter tells its users to run `convert` again."""
    with monkeypatch.context() as patch:
        patch.setattr("common.tools.convert.__version__", "0.1")
        project.add("b", "c")
        project.convert()
        project.add("z")
        project.convert()
    before = project.contents()
    earlier = shutil.copytree(project.out, project.out.with_name("earlier"), copy_function=os.link)
    output = project.convert()
    assert "unchanged" not in output and "WARNING" not in output
    assert not [name for name in before if (project.out / name).samefile(earlier / name)]
    assert project.contents() == before and not list(project.out.rglob(".set_aside"))
    assert project.system == "mvdiff" or project.held_out() == ["c"]
    renewed = project.samples()
    assert "unchanged" in project.convert() and project.samples() == renewed


@pytest.mark.parametrize("system", one_of(SPLITTING, "stereo", "moge"))
def test_added_and_relabelled_sources_move_nothing(project):
    project.add("b", "c")
    project.convert()
    before = project.samples()
    project.add("a", "z")
    relabel(project.system, project.source / "c", 3.0)
    output = project.convert()
    assert "WARNING" not in output and project.held_out() == ["c"]
    assert ("12 " if project.system in ("stereo", "moge") else "3 ") in output.split(
        "for training"
    )[0][-14:]
    after = project.samples()
    is_held = lambda name: name.startswith(("val/", "c/"))
    assert all(after[name] == before[name] for name in before if not is_held(name))
    if project.system == "lbm":
        video = import_module("lbm.readers").load_pickle(project.out / "tapvid_davis.pkl")["c"]
        assert np.allclose(video["points"] * (32, 24), 3.5)
    else:
        assert any(after[name][1] != before[name][1] for name in before if is_held(name))


@pytest.mark.parametrize("system", one_of(SPLITTING, "lbm", "pi3"))
def test_another_val_acts_and_names_what_moves(project):
    project.add("a", "b", "c")
    project.convert()
    output = project.convert(val=2)
    assert project.held_out() == ["b", "c"]
    assert "moved from training to validation to match --val: b" in output
    assert "WARNING" not in project.convert(val=2)
    assert "moved from validation to training to match --val: b" in project.convert()


@pytest.mark.expensive
@pytest.mark.parametrize("system", ["stereo", "pi3"])
def test_a_command_that_fails_does_not_move_the_split(project, monkeypatch):
    project.add("b", "c")
    project.convert()
    project.add("z")
    project.convert()
    with monkeypatch.context() as patch, pytest.raises(ValueError):
        patch.setitem(OPTIONS, "stereo", ["--codec", "div:0.001"])
        patch.setitem(OPTIONS, "pi3", ["--stride", 99])
        project.convert(val=0)
    assert "WARNING" not in project.convert() and project.held_out() == ["c"]


@pytest.mark.parametrize("system", one_of(ALL, "moge", "mvdiff"))
def test_a_missing_source_is_reported_and_returns_to_its_side(project):
    project.add("a", "b", "c")
    project.convert()
    before = project.contents()
    away = (project.source / "a").rename(project.source.with_name("away"))
    assert "source missing for a" in project.convert()
    away.rename(project.source / "a")
    assert "WARNING" not in project.convert() and project.contents() == before


@pytest.mark.parametrize("system", ALL)
def test_a_new_source_cannot_take_the_name_of_another(project):
    project.add("a", "b")
    project.convert()
    before = project.samples()
    (project.source / "a").rename(project.source / "c")
    project.add("new")
    (project.source / "new").rename(project.source / "a")
    with pytest.raises(InTheWay, match=r"in.a\b.*--overwrite"):
        project.convert()
    assert project.samples() == before


@pytest.mark.parametrize("system", one_of(SPLITTING, "lbm", "moge"))
def test_one_recording_on_both_sides_is_a_warning_and_stays_so(project):
    project.add("b", count=8)
    assert "come from one recording" in project.convert()
    before = project.samples()
    project.add("a", "c")
    assert "come from one recording" in project.convert()
    assert project.held_out() == ["b"] and before.items() < project.samples().items()


@pytest.mark.parametrize("system", ["stereo", "moge"])
def test_a_large_last_scene_is_a_warning(project):
    project.add("a", count=2)
    project.add("b", count=9)
    output = project.convert()
    assert "for training, 9 held out" in output and "more than twice --val 4" in output


@pytest.mark.parametrize("system", one_of(SPLITTING, "stereo", "pi3"))
@pytest.mark.parametrize(("val", "held_out"), [(1, ["c"]), (2, ["c", "z"])])
def test_a_set_without_a_record_of_sources_keeps_its_split(project, val, held_out):
    project.add("b", "c")
    project.convert()
    (project.out / ".written/sources.jsonl").unlink()
    project.add("a", "z")
    project.convert(val)
    assert project.held_out() == held_out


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


# Each converter gets both signals, and both a first and a later conversion; lbm in every pairing
INTERRUPTIONS = [
    *product(["SIGINT"], [True], ALL),
    *one_of(product(["SIGKILL"], [False], ALL), ("SIGKILL", False, "lbm")),
    *one_of([("SIGINT", False, "lbm"), ("SIGKILL", True, "lbm")]),
]


@pytest.mark.parametrize("stop, is_first, system", INTERRUPTIONS)
def test_an_interrupted_conversion_continues(project, is_first, stop, monkeypatch):
    project.add("a", "b", "c")
    if not is_first:
        project.convert()
        for name in "abc":
            relabel(project.system, project.source / name, 3.0)
    before = project.contents()
    owner, name = Stage, "add"
    if project.system == "mvdiff":
        owner, name = import_module("mvdiff.tools.data"), "convert_object"
    real, calls, limit = getattr(owner, name), [], [2 if project.system == "mvdiff" else 5]

    def counted(*arguments):
        if len(calls) == limit[0]:
            if stop == "SIGKILL":
                os.kill(os.getpid(), signal.SIGKILL)
            raise KeyboardInterrupt
        calls.append(real(*arguments))

    monkeypatch.setattr(owner, name, counted)
    if stop == "SIGINT":
        with pytest.raises(KeyboardInterrupt):
            project.convert()
    elif child := os.fork():
        assert os.waitpid(child, 0)[1] == signal.SIGKILL
    else:
        try:
            project.convert()
        finally:
            os._exit(1)
    assert bool(refusal(project.out)) == (stop == "SIGKILL" or project.contents() != before)

    calls.clear()
    limit[0] = -1
    project.convert()
    remaining = {"lbm": 1, "mvdiff": 1}
    assert len(calls) == remaining.get(project.system, 7) and not refusal(project.out)
    resumed = project.contents()
    shutil.rmtree(project.out)
    project.convert()
    assert project.contents() == resumed


@pytest.mark.parametrize("system", ["stereo"])
def test_a_second_source_of_pairs_gets_advice_that_works(project):
    project.add("a", "b")
    project.convert()
    before = project.samples()
    first, project.source = project.source, project.source.with_name("second")
    project.add("c", "d")
    with pytest.raises(ValueError, match="subfolders"):
        project.convert()
    assert project.samples() == before
    first.rename(project.source / "first")
    project.out = project.out.with_name("both")
    assert "12 pairs for training" in project.convert()


@pytest.mark.parametrize("system", ["lbm", "pi3"])
def test_a_doubt_about_an_unchanged_source_is_repeated(project, monkeypatch):
    doubt = verdict.Finding("a", np.float32(0.1), "the labels look odd")
    monkeypatch.setattr(verdict, "guard", lambda *_: doubt)
    monkeypatch.setattr(pi3_tool, "examine_each", lambda *_: [doubt])
    project.add("a", "b")
    assert "look odd" in project.convert()
    before = project.samples()
    assert "look odd" in project.convert() and project.samples() == before


@pytest.mark.parametrize("system", ["moge"])
def test_a_public_layout_continues_and_is_not_converted_again(project, monkeypatch):
    def add_one(stage, *arguments, real=Stage.add):
        real(stage, *arguments)
        raise KeyboardInterrupt

    write_scannet(project.source)
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(Stage, "add", add_one)
        project.convert(val=0)
    (image,) = project.out.rglob("image.jpg")
    os.link(image, first := project.out.with_name("first.jpg"))
    assert project.samples() == {} and "continuing" in project.convert(val=0)
    whole = project.samples()
    assert first.stat().st_ino in [inode for inode, _ in whole.values()]
    assert "unchanged" in project.convert(val=0) and project.samples() == whole


@pytest.mark.parametrize("system", ["stereo"])
def test_pairs_that_a_moved_source_lacks_are_set_aside(project):
    project.add("a", "b")
    project.convert()
    before = project.contents()
    shutil.rmtree(project.source)
    project.source = project.source.with_name("second")
    project.add("b", "c")
    assert "source missing for a" in project.convert() and project.held_out() == ["b"]
    now = project.contents()
    gone = before.keys() - now.keys()
    aside = {name: (project.out / ".set_aside/1" / name).read_bytes() for name in gone}
    assert aside and before.items() <= (now | aside).items()


@pytest.mark.parametrize("system", ["moge"])
def test_index_renews_the_split(project):
    project.add("a", "b", "c")
    project.convert()
    (project.out / "a").rename(project.out / "new")
    shutil.copytree(project.out / "c/0000", project.out / "c/more")
    (project.out / ".train.txt").write_text("a/0000\nb/0000\nb/0001\nb/0002\n")
    read_index(project.out, ".train.txt")
    assert "lacks the instances in new: to add them, run" in project.capsys.readouterr().out
    runs.call(import_module("moge.tools.data").main, "index", project.out, "--overwrite")
    lists = _lists.read_lists(project.out)
    assert lists[".train.txt"] == [f"b/000{n}" for n in range(3)] + [
        f"new/000{n}" for n in range(4)
    ]
    assert lists[".val.txt"][-1] == "c/more"
    assert "so not used: b/0003" in project.capsys.readouterr().out


@pytest.mark.parametrize("system", ["pi3"])
def test_poses_that_are_repaired_in_place_are_found(project):
    project.add("a", "b")
    pose = project.source / "a/pose/0001.txt"
    good = pose.read_text()
    np.savetxt(pose, np.full((4, 4), np.nan))
    project.convert()
    pose.write_text(good)
    project.convert()
    assert len(list(project.out.glob("a/pose/*"))) == 4

    pose = project.out / "val/b/pose/000001.txt"
    for text, count in (("nan nan nan nan\n" * 4, 3), (good, 4)):
        pose.write_text(text)
        runs.call(pi3_tool.main, "index", project.out)
        assert len(pi3_tool.RGBDFolder(project.out / "val").numbers(0)) == count


@pytest.mark.expensive
@pytest.mark.parametrize("system", ["lbm", "moge", "pi3"])
def test_without_a_record_val_counts_what_both_source_folders_hold_out(project):
    project.add("y", "z")
    project.convert()
    project.source = project.source.with_name("second")
    project.add("a", "b", "c")
    project.convert()
    (project.out / ".written/sources.jsonl").unlink()
    project.convert(val=2)
    assert project.held_out() == ["c", "z"]


@pytest.mark.parametrize("system", ["stereo", "pi3", "mvdiff"])
def test_an_output_inside_the_source_is_not_a_source(project):
    project.add("a", "b")
    project.out = project.source / "out"
    project.convert()
    before = project.samples()
    assert "unchanged" in project.convert() and project.samples() == before


@pytest.mark.parametrize("system", ["stereo", "pi3"])
def test_a_removed_link_is_a_missing_source(project):
    project.add("a", "b", "c")
    raw = project.source.rename(project.source.with_name("raw"))
    project.source.mkdir()
    for name in "abc":
        (project.source / name).symlink_to(raw / name)
    project.convert()
    (project.source / "a").unlink()
    assert "source missing for a" in project.convert()


@pytest.mark.parametrize("system", ["lbm", "moge"])
def test_other_labels_from_elsewhere_do_not_replace_those_of_a_deleted_source(project):
    project.add("paws")
    project.convert(val=0)
    before = project.contents()
    project.source = project.source.rename(project.source.with_name("second"))
    relabel(project.system, (project.source / "paws").rename(project.source / "tail"), 3.0)
    with pytest.raises(InTheWay, match=r"tail.*paws"):
        project.convert(val=0)
    assert project.contents() == before
