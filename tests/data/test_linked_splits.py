"""Splits that share folders through links: training keeps its samples, and the index follows."""

import json
import re
import shutil

import pytest
from sources import ALL
from test_links import LISTING, age, link, pack_and_delete, packed, tool, trained, write_scenes

from common.files import index
from common.files.disk import tell_once
from stereo.readers import list_pairs

BOTH = {"train/a": "pool/a", "train/b": "pool/b"}
# The links beside pool/a and pool/b, and the scenes to train on
SHARED = {
    "overfitting": ({"train/a": "pool/a", "val/a": "pool/a"}, ["a"]),
    "val is train": (BOTH | {"val": "train"}, ["a", "b"]),
    "test is the pool": (BOTH | {"test": "pool"}, ["a", "b"]),
}


@pytest.fixture(autouse=True)
def every_listing_is_slow(monkeypatch):
    """So that it is stored, as that of a large set is."""
    monkeypatch.setattr(index, "SLOW", 0)


def write_pool(system, home, links):
    write_scenes(system, home, "pool/a", "pool/b")
    link(home, links)
    age(home)
    return home / "train"


@pytest.mark.parametrize("layout", SHARED)
@pytest.mark.parametrize("system", ALL)
def test_held_out_links_are_kept_if_nothing_else_is_left(system, layout, tmp_path, capsys):
    links, scenes = SHARED[layout]
    root = write_pool(system, tmp_path, links)
    assert trained(system, root) == scenes
    assert "using them anyway" in capsys.readouterr().out
    assert packed(system, root) == scenes


@pytest.mark.parametrize("pool", ["pool", "set/pool"])
@pytest.mark.parametrize("layout", SHARED)
@pytest.mark.parametrize("system", LISTING)
def test_a_pack_of_shared_splits_has_the_scenes_of_its_source(system, layout, pool, tmp_path):
    links, scenes = SHARED[layout]
    write_scenes(system, tmp_path / pool, "a", "b")
    link(tmp_path / "set", {name: it.replace("pool", f"../{pool}") for name, it in links.items()})
    assert trained(system, pack_and_delete(system, tmp_path / "set") / "train") == scenes


@pytest.mark.parametrize("system", ALL)
def test_a_real_scene_that_val_links_to_lets_no_test_scene_in(system, tmp_path):
    write_scenes(system, tmp_path, "train/a", "test/t")
    link(tmp_path, {"val/a": "train/a", "train/t": "test/t"})
    assert [read(system, tmp_path / "train") for read in (trained, packed)] == [["a"]] * 2


@pytest.mark.parametrize("read", [trained, packed])
@pytest.mark.parametrize("held_out, kept", [("a", ["b1"]), ("ab", ["a1", "b1"])])
def test_the_parts_of_a_set_are_judged_together(held_out, kept, read, tmp_path):
    write_scenes("mvdiff", tmp_path, "pool/a1", "pool/b1")
    link(tmp_path, {f"train/{it}1/{it}1": f"pool/{it}1" for it in "ab"})
    link(tmp_path, {f"val/{it}1": f"pool/{it}1" for it in held_out})
    assert [name[-2:] for name in read("mvdiff", tmp_path / "train")] == kept


@pytest.mark.parametrize("part", ["", "train", "."], ids=["folder", "packed", "both packed"])
def test_stereo_splits_with_their_own_labels_share_images(part, tmp_path):
    write_scenes("stereo", tmp_path, "pool")
    for view in ("left", "right"):
        shutil.copy(tmp_path / f"pool/{view}/rgb/0.png", tmp_path / f"pool/{view}/rgb/1.png")
    for number, split in enumerate(["train", "val"]):
        link(tmp_path, {f"set/{split}/{it}/rgb": f"pool/{it}/rgb" for it in ("left", "right")})
        labels = tmp_path / f"set/{split}/left/disparity"
        labels.mkdir()
        shutil.copy(tmp_path / "pool/left/disparity/0.npy", labels / f"{number}.npy")
    root = tmp_path / "set/train"
    if part:
        root = pack_and_delete("stereo", tmp_path / "set" / part) / ("train" if part == "." else "")
    assert list(list_pairs(root, split="train").names()) == ["0"]


def test_a_held_out_scene_below_a_linked_folder_is_skipped(tmp_path):
    root = write_pool("stereo", tmp_path, {"train/all": "pool", "val/b": "pool/b"})
    assert trained("stereo", root) == ["all/a"]


@pytest.mark.parametrize("read", [trained, packed])
def test_a_held_out_scene_with_linked_images_stays_out(read, tmp_path):
    write_scenes("stereo", tmp_path, "train/a", "val/v")
    (tmp_path / "val/v/left/rgb").rename(tmp_path / "images")
    link(tmp_path, {"val/v/left/rgb": "images", "train/v": "val/v"})
    assert read("stereo", tmp_path / "train") == ["a"]


# ------------------------------------------------------------------------------ the index


def write_folds(system, home):
    write_scenes(system, home, "fold_a/a", "fold_b/b")
    link(home, {"train/a": "fold_a/a", "train/b": "fold_b/b"})
    age(home)
    return home / "train"


@pytest.mark.parametrize("system", ALL)
def test_a_change_of_fold_changes_the_training_scenes(system, tmp_path):
    root = write_folds(system, tmp_path)
    for held_out, scenes in (("a", ["b"]), ("b", ["a"])):
        link(tmp_path, {"val": f"fold_{held_out}"})
        assert trained(system, root) == scenes
        (tmp_path / "val").unlink()
    assert trained(system, root) == ["a", "b"]


@pytest.mark.parametrize("system", LISTING)
def test_an_index_is_rebuilt_once_if_it_does_not_name_the_held_out_folders(system, tmp_path):
    root = write_folds(system, tmp_path)
    link(tmp_path, {"test": "fold_b"})
    assert trained(system, root) == ["a"]
    (file,) = index.place_of(root)[0].glob("*.txt")
    header, lines = file.read_text().split("\n", 1)
    earlier = {key: it for key, it in json.loads(header).items() if key != "held_out"}  # of 0.17
    file.write_text(f"{json.dumps(earlier)}\n{lines}")
    (tmp_path / "test").unlink()
    assert trained(system, root) == ["a", "b"]
    written = file.stat().st_mtime_ns
    assert trained(system, root) == ["a", "b"] and file.stat().st_mtime_ns == written


# ------------------------------------------------------------------------------ messages


@pytest.mark.parametrize("system", ALL)
@pytest.mark.parametrize("form", ["set/gone_{}", "set/{}/raw"])
def test_many_broken_links_get_one_warning_with_a_count(form, system, tmp_path, capsys):
    write_scenes(system, tmp_path, "set/a", "set/b", "set/c")
    link(tmp_path, {form.format(it): "away" for it in "abc"})
    tell_once.cache_clear()
    assert trained(system, tmp_path / "set") == ["a", "b", "c"]
    output = capsys.readouterr().out
    assert len(re.findall("is broken|broken link", output)) <= 1
    if "gone" in form or system == "stereo":  # not all readers look into each scene
        assert "2 more" in output


@pytest.mark.parametrize("links", [{}, {"set/a/photos": "."}])
def test_pack_ends_with_the_links_that_it_left_out(links, tmp_path):
    write_scenes("stereo", tmp_path, "set/a")
    link(tmp_path, links)
    last = tool("stereo", "pack", tmp_path / "set", tmp_path / "pack").splitlines()[-1]
    assert ("(a/photos): keep the source" if links else "train with") in last
    assert json.loads((tmp_path / "pack/shards.json").read_text())["files"] == 3
