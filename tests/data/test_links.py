"""train.py and the commands of tools/data.py follow symbolic links by one rule."""

import json
import os
import shutil
import zlib
from pathlib import Path

import numpy as np
import pytest
import runs
from PIL import Image
from repetitions import LARGEST, all_but
from sources import ALL, write_source
from sources import project as project
from stereo_trees import put

from common.files import storage
from common.files.depth import write_depth
from common.files.disk import tell_once
from common.images import write_image
from common.tools import commands
from lbm.readers import list_sequences
from moge.readers import read_index
from mvdiff.nets.camera import VIEWS
from mvdiff.readers import list_objects
from pi3.readers import depth_flags, find_reader
from stereo.readers import list_pairs

LISTING = ["lbm", "stereo", "pi3", "mvdiff"]  # moge reads the names from .index.txt
pytestmark = pytest.mark.filterwarnings("ignore:skipping")


def write_scenes(system: str, root: Path, *names: str) -> None:
    """Writes scenes of one sample each, in the layout that both trainers read."""
    for name in names:
        folder = root / name
        folder.mkdir(parents=True)
        image = np.random.default_rng(zlib.crc32(name.encode())).integers(0, 256, (32, 32, 3), "u1")
        label = np.full((32, 32), 2, np.float32)
        if system == "pi3":
            write_source(system, folder, 2)
        elif system == "stereo":
            write_image(folder / "left/rgb/0.png", image)
            write_image(folder / "right/rgb/0.png", np.roll(image, -2, 1))
            put(folder / "left/disparity/0.npy", label)
        elif system == "lbm":
            for frame in range(3):
                write_image(folder / f"frames/{frame:03d}.png", image)
            tracks = {"coords": np.full((2, 3, 2), 9.0), "visibility": np.zeros((2, 3), bool)}
            put(folder / f"{folder.name}.npy", tracks)
        elif system == "moge":
            write_image(folder / "0/image.jpg", image)
            write_depth(folder / "0/depth.png", label + np.arange(32) / 32)
            camera = [[1, 0, 0.5], [0, 1, 0.5], [0, 0, 1]]
            (folder / "0/meta.json").write_text(json.dumps({"intrinsics": camera}))
        else:
            alpha = np.pad(np.full((16, 16), 255, np.uint8), 8)
            normals = Image.new("RGB", (32, 32), (128, 128, 255))
            normals.putalpha(Image.fromarray(alpha))
            for view in VIEWS:
                Image.fromarray(np.dstack([image, alpha])).save(folder / f"rgb_000_{view}.png")
                normals.save(folder / f"normals_000_{view}.png")


def link(home: Path, links: dict[str, str]) -> None:
    """links: {link: target}, both relative to `home`."""
    for name, target in links.items():
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).symlink_to(home / target)


def age(home: Path) -> None:
    """Backdates all folders, so that no index is rebuilt merely because they are new."""
    for folder, *_ in os.walk(home):
        os.utime(folder, (1e9, 1e9))


def tool(system: str, *words, code: int = 0) -> str:
    tell_once.cache_clear()
    return runs.script(f"{system}/tools/data.py", *words, code=code)


def check(system: str, root: Path, code: int = 0) -> str:
    options = {"lbm": ["--data.frames", 3], "mvdiff": ["--resolution", 32]}.get(system, [])
    return tool(system, "check", root, "--out", root.with_name("check.png"), *options, code=code)


def index_moge(system: str, root: Path) -> None:
    if system == "moge" and not (root / "shards.json").exists():
        print(tool(system, "index", root))


def trained(system: str, root: Path) -> list[str]:
    """The scenes that train.py reads."""
    index_moge(system, root)
    if system == "pi3":
        return [folder.name for folder in find_reader(root).sequences]
    if system == "stereo":
        return [name.removesuffix("/0") for name in list_pairs(root, split="train").names()]
    read = {"lbm": list_sequences, "moge": read_index, "mvdiff": list_objects}[system]
    return [name.removesuffix("/0") for name in read(root)]


def pack_and_delete(system: str, root: Path) -> Path:
    index_moge(system, root)
    tool(system, "pack", root, root.with_name("pack"))
    shutil.rmtree(root)
    return root.with_name("pack")


def packed(system: str, root: Path) -> list[str]:
    return trained(system, pack_and_delete(system, root))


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


@pytest.mark.parametrize("read", [trained, packed])
def test_of_two_links_lbm_takes_the_one_named_like_its_tracks(read, tmp_path):
    write_scenes("lbm", tmp_path, "set/a", "store/walk")
    link(tmp_path, {"set/latest": "store/walk", "set/walk": "store/walk"})
    assert read("lbm", tmp_path / "set") == ["a", "walk"]


@pytest.mark.parametrize("read", [trained, packed])
def test_links_repeat_no_object_of_a_set_in_parts(read, tmp_path):
    write_scenes("mvdiff", tmp_path, "set/bb/bb1", "store/cc/cc1")
    link(tmp_path, {"set/aa": "set/bb", "set/cc": "store/cc", "set/dd/dd1": "set/bb/bb1"})
    assert [Path(it).name for it in read("mvdiff", tmp_path / "set")] == ["bb1", "cc1"]


@pytest.mark.parametrize("read", [trained, packed])
@pytest.mark.parametrize("target", ["train/b", "val/v"])
def test_a_stereo_scene_of_linked_views_adds_no_pair(target, read, tmp_path):
    write_scenes("stereo", tmp_path, "train/b", "val/v")
    link(tmp_path, {f"train/a/{view}": f"{target}/{view}" for view in ("left", "right")})
    assert read("stereo", tmp_path / "train") == ["b"]


@pytest.mark.parametrize("read", [trained, packed])
def test_a_deep_stereo_scene_keeps_its_real_name(read, tmp_path):
    write_scenes("stereo", tmp_path, "set/may/day")
    link(tmp_path, {"set/latest": "set/may/day"})
    assert read("stereo", tmp_path / "set") == ["may/day"]


# ------------------------------------------------------------------------------ shared folders


@pytest.mark.parametrize("read", [trained, packed])
def test_stereo_reads_linked_views_and_shared_disparities(read, tmp_path):
    root = tmp_path / "set"
    write_scenes("stereo", root, "day", "night")
    shutil.rmtree(root / "night/left/disparity")
    for scene in ("day", "night"):
        (root / scene / "left").rename(root / scene / "cam0")
        link(root / scene, {"left": "cam0"})
    link(root, {"night/left/disparity": "day/left/disparity"})
    assert read("stereo", root) == ["day", "night"]


def test_a_pack_has_shared_depth_and_reports_no_change(tmp_path, capsys):
    write_scenes("pi3", tmp_path / "set", "day", "night")
    shutil.rmtree(tmp_path / "set/night/depth")
    link(tmp_path, {"set/night/depth": "set/day/depth"})
    runs.script(runs.ROOT / "pi3/tools/data.py", "pack", "set", "pack", cwd=tmp_path)
    assert list(depth_flags(find_reader(tmp_path / "pack"))) == [True, True]
    assert "removed" not in capsys.readouterr().out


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


def write_split(root: Path, train: list[str], val: list[str]) -> None:
    for file, scenes in {".index.txt": train + val, ".train.txt": train, ".val.txt": val}.items():
        (root / file).write_text("".join(f"{scene}/0\n" for scene in sorted(scenes)))


def split_of(root: Path) -> list[list[str]]:
    return [read_index(root, file) for file in (".train.txt", ".val.txt")]


@pytest.mark.parametrize("listed", ["a", "v"])
def test_moge_holds_out_a_scene_under_all_its_names(listed, tmp_path):
    write_scenes("moge", tmp_path, "b", "v")
    link(tmp_path, {"a": "v"})
    write_split(tmp_path, ["b"], [listed])
    tool("moge", "index", tmp_path)
    assert split_of(tmp_path) == [["b/0"], [f"{listed}/0"]]


# ------------------------------------------------------------------------------ broken links


@pytest.mark.parametrize("system", ALL)
def test_a_broken_link_is_named_and_found_again(system, tmp_path, capsys):
    root = tmp_path / "set"
    write_scenes(system, tmp_path, "set/b", "away/a")
    link(tmp_path, {"set/a": "store/a"})
    age(tmp_path)
    for _ in range(2):  # the second start reads the index
        tell_once.cache_clear()
        assert trained(system, root) == ["b"]
        assert str(root / "a") in capsys.readouterr().out
    (tmp_path / "away").rename(tmp_path / "store")
    assert trained(system, root) == ["a", "b"]


@pytest.mark.parametrize("system", LISTING)
def test_a_link_that_breaks_after_the_first_start_is_named(system, tmp_path, capsys):
    root = tmp_path / "set"
    write_scenes(system, tmp_path, "set/b", "store/a")
    link(tmp_path, {"set/a": "store/a"})
    age(tmp_path)
    assert trained(system, root) == ["a", "b"]
    (tmp_path / "store").rename(tmp_path / "away")
    assert trained(system, root) == ["b"]
    assert str(root / "a") in capsys.readouterr().out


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
    assert list(depth_flags(find_reader(root))) == [True, True]


def test_pack_refuses_a_broken_link_by_name(tmp_path):
    write_scenes("stereo", tmp_path, "set/b")
    link(tmp_path, {"set/a": "store/a"})
    assert "set/a" in tool("stereo", "pack", tmp_path / "set", tmp_path / "pack", code=2)
    assert not (tmp_path / "pack/shards.json").exists()


def test_moge_keeps_the_split_of_absent_scenes(tmp_path):
    root = tmp_path / "set"
    write_scenes("moge", tmp_path, "set/b", "away/a", "away/v")
    link(tmp_path, {"set/a": "store/a", "set/v": "store/v"})
    write_split(root, ["a", "b"], ["v"])
    tool("moge", "index", root)
    (tmp_path / "away").rename(tmp_path / "store")
    assert split_of(root) == [["a/0", "b/0"], ["v/0"]]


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


def test_a_pack_keeps_a_scene_that_two_held_out_splits_link_to(tmp_path):
    write_scenes("stereo", tmp_path, "set/train/a", "store/b")
    link(tmp_path, {"set/val/b": "store/b", "set/test/b": "store/b"})
    pack = pack_and_delete("stereo", tmp_path / "set")
    assert trained("stereo", pack / "val") == trained("stereo", pack / "test") == ["b"]


def test_a_held_out_scene_below_a_linked_folder_is_not_trained_on(tmp_path):
    write_scenes("stereo", tmp_path, "store/a", "store/b")
    link(tmp_path, {"set/train/all": "store", "set/val/b": "store/b"})
    assert trained("stereo", tmp_path / "set/train") == ["all/a"]
    assert packed("stereo", tmp_path / "set/train") == ["all/a"]


def test_pairs_are_selected_by_the_name_of_a_link(tmp_path):
    write_scenes("stereo", tmp_path, "raw/a", "raw/b")
    link(tmp_path, {"hard/b": "raw/b"})
    assert list(list_pairs(tmp_path, exclude=["hard"]).names()) == ["raw/a/0"]
    assert list(list_pairs(tmp_path, index=["hard"]).names()) == ["raw/b/0"]


def test_a_folder_of_real_and_linked_scenes_selects_both(tmp_path):
    write_scenes("stereo", tmp_path, "raw/a", "raw/b", "hard/c")
    link(tmp_path, {"hard/b": "raw/b"})
    assert list(list_pairs(tmp_path, exclude=["hard"]).names()) == ["raw/a/0"]
    assert list(list_pairs(tmp_path, index=["hard"]).names()) == ["hard/c/0", "raw/b/0"]
