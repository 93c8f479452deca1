"""train.py and the commands of tools/data.py follow symbolic links by one rule."""

import json
import re
import shutil

import pytest
import runs
from large_sets import age
from linked_sets import LISTING, check, link, pack_and_delete, packed, split_of, tool, trained
from linked_sets import write_scenes, write_split
from repetitions import LARGEST, all_but
from sources import ALL
from sources import project as project
from stereo_trees import put

from common.files import index, storage
from common.files.disk import tell_once
from common.tools import commands
from pi3.readers import find_reader
from stereo.readers import list_pairs

pytestmark = pytest.mark.filterwarnings("ignore:skipping")


@pytest.fixture(autouse=True)
def every_listing_is_slow(monkeypatch):
    """So that it is stored, as that of a large set is."""
    monkeypatch.setattr(index, "SLOW", 0)


# ------------------------------------------------------------------------------ one rule


# The links beside train/b, train/c, store/d, val/v and test/t, and the scenes to train on
LAYOUTS = {
    "linked scene": ({"train/d": "store/d"}, "bcd"),
    "second names": ({"train/a": "train/c", "train/z": "train/a"}, "bc"),
    "linked twice": ({"train/d": "store/d", "train/e": "store/d"}, "bcd"),
    "circles": ({"train/a": "train", "train/b/back": "train", "train/up": "."}, "bc"),
    "held out": ({"train/v": "val/v", "train/t": "test/t"}, "bc"),
    "linked into both splits": ({"train/d": "store/d", "val/d": "store/d"}, "bc"),
}


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("system", ALL)
def test_the_trainer_and_the_pack_read_each_training_scene_once(system, layout, tmp_path):
    links, scenes = LAYOUTS[layout]
    write_scenes(system, tmp_path, "train/b", "train/c", "store/d", "val/v", "test/t")
    link(tmp_path, links)
    found = {it.__name__: it(system, tmp_path / "train") for it in (trained, packed)}
    assert found == {name: list(scenes) for name in found}


SIDES = "left", "right"
# {case: (system, scenes, {link: target}, the scenes that train/ gives)}
SPECIAL = {
    "lbm takes the link that is named like its tracks": (
        "lbm",
        "train/a store/walk",
        {"train/latest": "store/walk", "train/walk": "store/walk"},
        "a walk",
    ),
    "links repeat no object of a set in parts": (
        "mvdiff",
        "train/bb/bb1 store/cc/cc1",
        {"train/aa": "train/bb", "train/cc": "store/cc", "train/dd/dd1": "train/bb/bb1"},
        "bb1 cc1",
    ),
    "linked views add no pair": (
        "stereo",
        "train/b val/v",
        {
            f"train/a{it[-1]}/{view}": f"{it}/{view}"
            for it in ("train/b", "val/v")
            for view in SIDES
        },
        "b",
    ),
    "a deep scene keeps its real name": (
        "stereo",
        "train/may/day",
        {"train/latest": "train/may/day"},
        "may/day",
    ),
    "a held-out scene below a linked folder": (
        "stereo",
        "store/a store/b",
        {"train/all": "store", "val/b": "store/b"},
        "all/a",
    ),
}


@pytest.mark.parametrize("case", SPECIAL)
def test_links_in_the_layout_of_one_system(case, tmp_path):
    system, scenes, links, expected = SPECIAL[case]
    write_scenes(system, tmp_path, *scenes.split())
    link(tmp_path, links)
    assert [read(system, tmp_path / "train") for read in (trained, packed)] == [
        expected.split()
    ] * 2


@pytest.mark.expensive
@pytest.mark.parametrize("system", all_but(ALL, long=LARGEST))
def test_index_and_check_count_as_without_links(system, tmp_path):
    root = tmp_path / "set"
    write_scenes(system, root, "b", "c")
    last_lines = lambda: [
        output.splitlines()[-1] for output in (tool(system, "index", root), check(system, root))
    ]
    before = last_lines()
    (root / "c").rename(tmp_path / "c")
    link(tmp_path, {"set/a": "set/b", "set/c": "c", "set/d": "c"})
    assert last_lines() == before


@pytest.mark.parametrize("real", [[], ["hard/c"]])
def test_pairs_are_selected_by_the_name_of_a_link(real, tmp_path):
    write_scenes("stereo", tmp_path, "raw/a", "raw/b", *real)
    link(tmp_path, {"hard/b": "raw/b"})
    names = lambda **options: list(list_pairs(tmp_path, **options).names())
    assert names(exclude=["hard"]) == ["raw/a/0"]
    assert names(index=["hard"]) == [f"{it}/0" for it in [*real, "raw/b"]]


# ------------------------------------------------------------------------------ shared folders


def test_stereo_reads_linked_views_and_shared_disparities(tmp_path):
    root = tmp_path / "set"
    write_scenes("stereo", root, "day", "night")
    shutil.rmtree(root / "night/left/disparity")
    for scene in ("day", "night"):
        (root / scene / "left").rename(root / scene / "cam0")
        link(root / scene, {"left": "cam0"})
    link(root, {"night/left/disparity": "day/left/disparity"})
    assert trained("stereo", root) == packed("stereo", root) == ["day", "night"]


def test_a_pack_has_shared_depth_and_reports_no_change(tmp_path):
    write_scenes("pi3", tmp_path / "set", "day", "night")
    shutil.rmtree(tmp_path / "set/night/depth")
    link(tmp_path, {"set/night/depth": "set/day/depth"})
    output = runs.script(runs.ROOT / "pi3/tools/data.py", "pack", "set", "pack", cwd=tmp_path)
    assert list(find_reader(tmp_path / "pack").depth_flags()) == [True, True]
    assert "removed" not in output


def test_every_path_can_be_read_from_a_pack_and_from_a_pack_of_that(tmp_path):
    for name in ("set/real/in/f", "set/.hidden/f", "store/in/f"):
        put(tmp_path / name, name.encode())
    links = {"a": "real", "only/links/b": "a/in", "c": ".hidden", "real/in/same": "real/in"}
    links |= {"d": "../store/in", "e": "../store", "top": ".", "file": "real/in/f"}
    link(tmp_path / "set", links)
    paths = ["a/in/f", "only/links/b/same/f", "c/f", "d/f", "e/in/f", "top/real/in/f", "file"]
    contents = [(tmp_path / "set" / path).read_bytes() for path in paths]
    for source, out in (("set", "first"), ("first", "second")):
        commands.pack(tmp_path / source, tmp_path / out)
        shutil.rmtree(tmp_path / source)
        root = storage.open_root(tmp_path / out)
        assert [storage.read_bytes(root / path) for path in paths] == contents


def test_scenes_that_link_their_predecessor_do_not_multiply(tmp_path):
    root = tmp_path / "set"
    names = [f"{number:02d}" for number in range(20)]
    write_scenes("stereo", root, *names)
    link(root, {f"{names[i]}/previous": names[i - 1] for i in range(1, 20)})
    assert len(storage.walk(root)[0]) == 60
    assert trained("stereo", root) == packed("stereo", root) == names
    assert json.loads((tmp_path / "pack/shards.json").read_text())["files"] == 60


# ------------------------------------------------------------------------------ held-out data


@pytest.mark.parametrize("is_packed", [False, True])
def test_second_names_escape_neither_the_split_nor_exclude(is_packed, tmp_path):
    root = tmp_path / "set"
    write_scenes("stereo", root, "TRAIN/a", "TRAIN/b", "TRAIN/c", "TEST/t")
    links = {"val": "TEST", "ALL/t": "TEST/t", "LATEST": "TRAIN/b", "TEST/c": "TRAIN/c"}
    link(root, links)
    root = pack_and_delete("stereo", root) if is_packed else root
    names = lambda **options: list(list_pairs(root, **options).names())
    assert names(split="train") == ["TRAIN/a/0", "TRAIN/b/0"]
    assert names(split="test") == ["TEST/c/0", "TEST/t/0"]
    assert names(split="train", exclude=["b"]) == ["TRAIN/a/0"]


@pytest.mark.parametrize("system", LISTING)
def test_a_pack_of_both_splits_keeps_them_apart(system, tmp_path):
    write_scenes(system, tmp_path / "set", "train/a", "val/v")
    link(tmp_path / "set", {"train/v": "val/v"})
    root = pack_and_delete(system, tmp_path / "set")
    assert (trained(system, root / "train"), trained(system, root / "val")) == (["a"], ["v"])


def test_a_pack_keeps_a_scene_that_two_held_out_splits_link_to(tmp_path):
    write_scenes("stereo", tmp_path, "set/train/a", "store/b")
    link(tmp_path, {"set/val/b": "store/b", "set/test/b": "store/b"})
    pack = pack_and_delete("stereo", tmp_path / "set")
    assert trained("stereo", pack / "val") == trained("stereo", pack / "test") == ["b"]


@pytest.mark.parametrize("listed", ["a", "v"])
def test_moge_holds_out_a_scene_under_all_its_names(listed, tmp_path):
    write_scenes("moge", tmp_path, "b", "v")
    link(tmp_path, {"a": "v"})
    write_split(tmp_path, ["b"], [listed])
    tool("moge", "index", tmp_path)
    assert split_of(tmp_path) == [["b/0"], [f"{listed}/0"]]


@pytest.mark.parametrize("system", ALL)
def test_a_real_scene_that_val_links_to_lets_no_test_scene_in(system, tmp_path):
    write_scenes(system, tmp_path, "train/a", "test/t")
    link(tmp_path, {"val/a": "train/a", "train/t": "test/t"})
    assert [read(system, tmp_path / "train") for read in (trained, packed)] == [["a"]] * 2


def test_a_held_out_scene_with_linked_images_stays_out(tmp_path):
    write_scenes("stereo", tmp_path, "train/a", "val/v")
    (tmp_path / "val/v/left/rgb").rename(tmp_path / "images")
    link(tmp_path, {"val/v/left/rgb": "images", "train/v": "val/v"})
    assert trained("stereo", tmp_path / "train") == packed("stereo", tmp_path / "train") == ["a"]


BOTH = {"train/a": "pool/a", "train/b": "pool/b"}
# The links beside pool/a and pool/b, and the scenes to train on
SHARED = {
    "overfitting": ({"train/a": "pool/a", "val/a": "pool/a"}, ["a"]),
    "val is train": (BOTH | {"val": "train"}, ["a", "b"]),
    "test is the pool": (BOTH | {"test": "pool"}, ["a", "b"]),
}


@pytest.mark.parametrize("layout", SHARED)
@pytest.mark.parametrize("system", ALL)
def test_held_out_links_are_kept_if_nothing_else_is_left(system, layout, tmp_path, capsys):
    links, scenes = SHARED[layout]
    root = tmp_path / "train"
    write_scenes(system, tmp_path, "pool/a", "pool/b")
    link(tmp_path, links)
    age(tmp_path)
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


@pytest.mark.parametrize("held_out, kept", [("a", ["b1"]), ("ab", ["a1", "b1"])])
def test_the_parts_of_a_set_are_judged_together(held_out, kept, tmp_path):
    write_scenes("mvdiff", tmp_path, "pool/a1", "pool/b1")
    link(tmp_path, {f"train/{it}1/{it}1": f"pool/{it}1" for it in "ab"})
    link(tmp_path, {f"val/{it}1": f"pool/{it}1" for it in held_out})
    assert trained("mvdiff", tmp_path / "train") == packed("mvdiff", tmp_path / "train") == kept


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


# ------------------------------------------------------------------------------ broken links


@pytest.mark.parametrize("system", ALL)
def test_a_broken_link_is_named_and_found_again(system, tmp_path, capsys):
    root = tmp_path / "set"
    write_scenes(system, tmp_path, "set/b", "away/a")
    link(tmp_path, {"set/a": "store/a"})
    age(tmp_path)

    def assert_named_and_skipped():
        tell_once.cache_clear()
        assert trained(system, root) == ["b"]
        assert str(root / "a") in capsys.readouterr().out

    for _ in range(2):  # the second start reads the index
        assert_named_and_skipped()
    (tmp_path / "away").rename(tmp_path / "store")
    assert trained(system, root) == ["a", "b"]
    if system in LISTING:
        capsys.readouterr()
        (tmp_path / "store").rename(tmp_path / "away")
        assert_named_and_skipped()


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


@pytest.mark.parametrize("part", ["color", "depth", "pose"])
def test_a_linked_part_of_a_sequence_is_found_again(part, tmp_path, capsys):
    root = tmp_path / "set"
    write_scenes("pi3", root, "a", "b")
    (root / "a" / part).rename(tmp_path / "away")
    link(tmp_path, {f"set/a/{part}": "store"})
    age(tmp_path)
    find_reader(root)
    assert str(root / "a" / part) in capsys.readouterr().out
    (tmp_path / "away").rename(tmp_path / "store")
    assert list(find_reader(root).depth_flags()) == [True, True]


def test_pack_refuses_a_broken_link_by_name(tmp_path):
    write_scenes("stereo", tmp_path, "set/b")
    link(tmp_path, {"set/a": "store/a"})
    assert "set/a" in tool("stereo", "pack", tmp_path / "set", tmp_path / "pack", code=2)
    assert not (tmp_path / "pack/shards.json").exists()


@pytest.mark.parametrize("links", [{}, {"set/a/photos": "."}])
def test_pack_ends_with_the_links_that_it_left_out(links, tmp_path):
    write_scenes("stereo", tmp_path, "set/a")
    link(tmp_path, links)
    last = tool("stereo", "pack", tmp_path / "set", tmp_path / "pack").splitlines()[-1]
    assert ("a/photos" in last) == bool(links)
    assert json.loads((tmp_path / "pack/shards.json").read_text())["files"] == 3


def test_moge_keeps_the_split_of_absent_scenes(tmp_path):
    root = tmp_path / "set"
    write_scenes("moge", tmp_path, "set/b", "away/a", "away/v")
    link(tmp_path, {"set/a": "store/a", "set/v": "store/v"})
    write_split(root, ["a", "b"], ["v"])
    tool("moge", "index", root)
    (tmp_path / "away").rename(tmp_path / "store")
    assert split_of(root) == [["a/0", "b/0"], ["v/0"]]


# ------------------------------------------------------------------------------ convert and prepare


@pytest.mark.parametrize("system", ALL)
def test_convert_neither_repeats_nor_loses_linked_sources(project, tmp_path):
    project.add("b", "c", "d")
    store = (project.source / "c").rename(tmp_path / "store")
    link(tmp_path, {"in/c": "store"})
    project.convert()
    before = project.contents()
    link(tmp_path, {"in/a": "in/d"})
    project.convert()
    assert project.contents() == before
    away = store.rename(tmp_path / "away")
    assert str(project.source / "c") in project.convert()
    kept = {path.read_bytes() for path in project.out.rglob("*") if path.is_file()}
    assert kept >= set(before.values())  # stereo sets them aside
    away.rename(store)
    project.convert()
    assert project.contents() == before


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


@pytest.mark.parametrize("system", ["lbm", "mvdiff"])
def test_prepare_neither_repeats_nor_loses_linked_scenes(system, tmp_path):
    write_scenes(system, tmp_path, "set/b", "store/c")
    link(tmp_path, {"set/a": "set/b", "set/c": "store/c"})
    words = ["prepare", tmp_path / "set", "--out", tmp_path / "out"]
    age(tmp_path)
    tool(system, *words)
    shutil.rmtree(tmp_path / "store")
    assert "set/c" in tool(system, *words)
    assert trained(system, tmp_path / "out") == (["b", "c"] if system == "lbm" else ["b"])
    assert system == "lbm" or (tmp_path / "out/.set_aside/1/c.npy").is_file()
