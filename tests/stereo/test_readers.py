"""stereo/readers.py: which pairs a folder, a split or a list of names gives, and their offset."""

import os
from pathlib import Path

import numpy as np
import pytest
from runs import ROOT, call
from stereo_pairs import dataset_of, open_set, put_form, put_own, rendered, write_pairs, write_parts
from stereo_pairs import three as three
from stereo_trees import of_right_view, random_pair

from common.files import index
from common.tools import check
from stereo import eval, layouts, readers
from stereo.dataset import open_held_out
from stereo.options import parse
from stereo.readers import list_pairs, read_truth, read_views
from stereo.tools import data as tools

pytestmark = pytest.mark.usefixtures("run_opencv_once")


def names_of(pairs) -> list[str]:
    return [pair.name for pair in pairs]


TITLE = "Bad pairs of 2024,,\n,,\nName,error,\n0001,62.5,\n"
TEXTS = ["\ufeff0001\r\n", "0001  \n\n", "0001.jpg\n", '"0001"\t62.5\n', "bad ones\n0001\n"]
TEXTS += ["# blurred\n0001  # and dark\n"]
TABLES = ["0001,62.5\n", TITLE, "error;pair\r\n62,5;0001\r\n"]
LISTS = [("list.txt", text) for text in TEXTS] + [("list.csv", text) for text in TABLES]


@pytest.mark.parametrize("name, text", LISTS)
def test_a_list_of_pairs_excludes_or_selects_them(three, tmp_path, name, text):
    (tmp_path / name).write_text(text, encoding="utf-8")
    chosen = lambda key: names_of(open_set(three, **{key: str(tmp_path / name)})[0].pairs)
    assert chosen("exclude") == ["0000", "0002"] and chosen("index") == ["0001"]
    (tmp_path / name).write_text("0001\n0007\n")
    with pytest.raises(ValueError, match=rf"{name}: .* 0007"):
        chosen("exclude")


def test_a_table_in_a_text_file_is_refused(three, tmp_path):
    (tmp_path / "list.txt").write_text("0001,62.5\n")
    with pytest.raises(ValueError, match=r"list.txt: .* 0001,62.5"):
        list_pairs(three, exclude=str(tmp_path / "list.txt"))


ODD = ["take #2", "take # 2", "#take", "take, again", "take;2", '"take"']
ODD += ["name", "take.png", "=take"]


@pytest.mark.parametrize("file", ["bad.txt", "bad.csv"])
def test_a_written_list_excludes_exactly_the_pairs_that_it_names(file, tmp_path):
    left, right, truth = random_pair(0)
    for name in ["take", *ODD]:
        tools.write_pair(tmp_path / "set" / name, "0", [left, right], [truth])
        tools.write_pair(tmp_path / "flat", name, [left, right], [truth])
    for root in (tmp_path / "set", tmp_path / "flat"):
        names = [pair.name for pair in list_pairs(root)]
        assert len(names) == 1 + len(ODD)
        for name in {*names, *ODD}:  # in `set`, also the pair's folder
            check.write_names(tmp_path / file, [name], as_json=False)
            kept = list_pairs(root, exclude=str(tmp_path / file)).names()
            assert set(names).difference(kept) in ({name}, {f"{name}/0"})


@pytest.mark.parametrize("stored", ["0", "1"])
def test_a_stored_list_does_not_decide_what_is_held_out(stored, tmp_path, monkeypatch):
    for folder in ("TEST", "TRAIN", "CONTEST"):
        write_pairs(tmp_path / folder, ["0"])
    line_of = readers.line_of
    with monkeypatch.context() as patch:  # as a release with another rule would write it
        patch.setattr(readers, "line_of", lambda *pair: stored + line_of(*pair)[1:])
        assert call(tools.main, "index", tmp_path) == 0
    assert {line[0] for line in list_pairs(tmp_path).lines} == {stored}
    names = lambda split: [pair.name for pair in list_pairs(tmp_path, split=split)]
    assert names("train") == ["CONTEST/0", "TRAIN/0"] and names("test") == ["TEST/0"]
    assert names("all") == names("train") + names("test")


def test_hidden_folders_are_no_data(tmp_path):
    """Such as what a killed converter has left. The root itself may lie in one."""
    root = tmp_path / ".cache" / "pairs"
    for folder in ("a", ".written/pairs.new", "b/.old"):
        write_pairs(root / folder, ["0"])
    wanted = root / "a/left/rgb/0.png"
    assert [pair.left for pair in list_pairs(root)] == [str(wanted)]


def test_linked_scenes_are_found_once_and_loops_end(three, tmp_path):
    (tmp_path / "root").mkdir()
    (tmp_path / "root" / "a").symlink_to(three)
    (tmp_path / "root" / "b").symlink_to(three)
    (three / "back").symlink_to(tmp_path / "root")
    names = [pair.name for pair in list_pairs(tmp_path / "root")]
    assert names == ["a/0000", "a/0001", "a/0002"]


def test_validation_takes_val_and_training_neither_part(tmp_path: Path):
    write_parts(tmp_path, "Train", "validation", "test")
    parts = lambda **options: {it.split("/")[0] for it in list_pairs(tmp_path, **options).names()}
    assert parts(split="train") == {"Train"} and parts(split="test") == {"validation"}
    assert parts(split="test", index=["test"]) == {"test"} and len(parts()) == 3
    assert parts(split="train", index=["Train", "test"]) == {"Train", "test"}
    assert len(list_pairs(tmp_path / "test", split="train")) == 2
    cfg = parse(["--config", str(ROOT / "stereo/configs/own.yaml"), "--data", str(tmp_path)])
    assert [it.path for it in open_held_out(cfg)] == [f"{tmp_path}/validation"]


def test_the_right_truth_moves_with_its_view(tmp_path):
    _, right, d = random_pair(0)
    put_form(tmp_path, "sceneflow")
    (pair,) = list_pairs(tmp_path, "sceneflow", "pfm-1", x_offset=3)
    assert np.array_equal(read_views(pair)[1][:, :-3], right[:, 3:])
    assert np.allclose(read_truth(pair, "right")[3:, :-3], of_right_view(d)[3:, 3:] + 2)


def test_each_folder_is_listed_once(tmp_path, monkeypatch):
    """And no file is asked for by its path: on a network disk either takes milliseconds."""
    monkeypatch.setattr(index, "SLOW", 0)  # so that the list is used again
    put_form(tmp_path, "wmgstereo")
    folders = [folder for folder, _, _ in os.walk(tmp_path)]
    asked = {"scandir": [], "stat": []}
    for name, paths in asked.items():
        original = getattr(os, name)

        def recorded(path, *args, paths=paths, original=original, **options):
            if str(path).startswith(str(tmp_path)):  # and not the user's cache
                paths.append(str(path))
            return original(path, *args, **options)

        monkeypatch.setattr(os, name, recorded)
    first = list(list_pairs(tmp_path))
    assert sorted(asked["scandir"]) == sorted(folders)
    assert not [path for path in asked["stat"] if path.endswith((".png", ".npy"))]
    asked["scandir"].clear()
    assert list(list_pairs(tmp_path)) == first and asked["scandir"] == []


def test_a_changed_layout_is_looked_for_anew(tmp_path, monkeypatch):
    put_form(tmp_path, "booster")
    (pair,) = list_pairs(tmp_path, "booster")
    changed = [layout._replace(codec="div:2") for layout in layouts.LAYOUTS]
    for module in (layouts, readers):
        monkeypatch.setattr(module, "LAYOUTS", changed)
    (again,) = list_pairs(tmp_path, "booster")
    assert (pair.codec, again.codec) == ("value", "div:2")


@pytest.mark.expensive
def test_disparities_of_both_signs_need_an_offset(tmp_path):
    """Cameras that look at a point in the middle of the scene."""
    left, right, truth, _ = rendered((160, 240))
    shift = int(np.median(truth[truth > 0]))
    signed = np.where(truth > 0, truth - shift, np.nan)
    put_own(tmp_path, left, np.roll(right, shift, 1), signed, "npy")
    told = open_set(tmp_path)[0].check()
    assert "WARNING" in told and "x_offset: " in told
    (source,) = open_set(tmp_path, x_offset=shift)
    assert "WARNING" not in source.check()
    (pair,) = source.pairs
    counts = truth > 0
    assert np.allclose(read_truth(pair)[counts], truth[counts], atol=1e-5)
    assert np.array_equal(read_views(pair)[1][:, : 240 - shift], right[:, : 240 - shift])
    result = eval.score(lambda left, right, truth: truth + 1, [pair])
    assert result["pixels"] == counts.sum() and result["per_image"]["epe"] == pytest.approx(1)
    assert dataset_of([source]).read(0)["disparity_mask"].any()
