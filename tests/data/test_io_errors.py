"""An I/O error while a set is indexed, converted or packed changes nothing for later commands."""

import json
import pickle
import re
import tempfile
from functools import partial
from importlib import import_module
from itertools import count, product
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import runs
from failing_disk import Disk, Trial
from hypersim_scenes import CAMERAS, ORIENTATIONS, SPLIT, distance_file, write_array, write_scene
from large_sets import age
from linked_sets import link, write_scenes
from open_scenes import SIZE, write_omega, write_wai
from pi3_downloads import co3d_viewpoint, put
from public_trees import scannet, tartanair
from repetitions import one_of
from sources import ALL, Project, files_in, with_systems, write_source
from sources import project as project
from stereo_trees import forms, random_pair
from stereo_trees import put as put_label

from common.files import index
from common.tools import commands
from lbm.readers import list_sequences, list_videos
from moge.tools import _lists
from mvdiff.readers import list_objects
from pi3.readers import find_reader, open_reader
from stereo.readers import list_pairs

slow = pytest.mark.slow


@pytest.fixture
def home(tmp_path, monkeypatch) -> Path:
    """The failing disk. It also holds the user's cache, and the folder that stands in for that."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "cache"))
    monkeypatch.setattr(index, "SLOW", -1)  # so that even these small sets use their stored lists
    return tmp_path


def tool(system: str, *words) -> None:
    code = runs.call(import_module(f"{system}.tools.data").main, *words)
    assert code == 0, f"exit code {code}"


# ------------------------------------------------------------------------------ layouts


# {layout: the files of frame {n} of {scene}}. They are empty, as an index does not read images.
FRAMES = {
    "sintel": "final/{scene}/{n}.png depth/{scene}/{n}.dpt camdata_left/{scene}/{n}.cam",
    "seven_scenes": "{scene}/seq-01/frame-{n:06d}.color.png {scene}/seq-01/frame-{n:06d}.depth.png "
    "{scene}/seq-01/frame-{n:06d}.pose.txt",
    "nrgbd": "{scene}/images/img{n}.png {scene}/depth/depth{n}.png {scene}/poses.txt",
    "dtu": "{scene}/images/{n:08d}.jpg {scene}/binary_masks/{n:08d}.png "
    "{scene}/depths/{n:08d}.npy {scene}/cams/{n:08d}_cam.txt",
    "eth3d": "{scene}/images/{n}.JPG {scene}/ground_truth_depth/{n}.JPG",
    "re10k": "{scene}/images/{n:04d}.png",
    "tum": "freiburg3_{scene}/rgb/{n}.png",
    "bonn": "rgbd_bonn_{scene}/rgb/{n}.png rgbd_bonn_{scene}/depth/{n}.png",
    "kitti": "day/day_drive_{scene}/image_02/data/{n}.png "
    "val/day_drive_{scene}/proj_depth/groundtruth/image_02/{n}.png",
}
ETH3D_VIEWS = "".join(f"{n + 1} 1 0 0 0 {n} 0 0 0 {n}.JPG\n1 1 -1\n" for n in range(2))
TEXTS = {
    "seven_scenes": {"{scene}/TrainSplit.txt": "sequence1\n"},
    "eth3d": {"{scene}/dslr_calibration_jpg/images.txt": ETH3D_VIEWS},
    "re10k": {"train/{scene}.txt": "address\ncamera\ncamera\n"},
    "tum": {
        "freiburg3_{scene}/rgb.txt": "0 rgb/0.png\n1 rgb/1.png\n",
        "freiburg3_{scene}/groundtruth.txt": "0 0 0 0 0 0 0 1\n1 1 0 0 0 0 0 1\n",
    },
}


def benchmark(layout: str, root: Path) -> None:
    files = dict.fromkeys(FRAMES[layout].split(), "") | TEXTS.get(layout, {})
    for form, scene, number in product(files, "ab", range(2)):
        put(root / form.format(scene=scene, n=number), files[form])


def own_folders(root: Path) -> None:
    for name in "ab":
        write_source("pi3", root / name, 2)


def co3d_frames(category: str, name: str) -> list[dict]:
    files = [f"{category}/{name}/images/{n}.jpg" for n in range(2)]
    return [co3d_viewpoint(n) | {"filepath": file} for n, file in enumerate(files)]


def co3d_lists(root: Path) -> None:
    for category in ("cup", "vase"):
        put(root / f"{category}_train.jgz", {"1": co3d_frames(category, "1")})


def co3d_download(root: Path) -> None:
    """Sequence 2 of each category is for tests."""
    for category in ("cup", "vase"):
        rows = []
        for name in "12":
            for view in co3d_frames(category, name):
                row = {"sequence_name": name, "image": {"path": view["filepath"]}}
                rows.append(row | {"viewpoint": view | {"intrinsics_format": "ndc_isotropic"}})
        put(root / category / "frame_annotations.jgz", rows)
        splits = json.dumps({"train": [["1", 0, ""]], "test": [["2", 0, ""]]})
        put(root / category / "set_lists/set_lists_fewview_dev.json", splits)


def walls(write, root: Path) -> None:
    view = {"rgb": np.zeros((*SIZE, 3), np.uint8), "depth": np.ones(SIZE, np.float32)}
    view |= {"K": np.array([[40.0, 0, 32], [0, 40, 24], [0, 0, 1]]), "cam_to_world": np.eye(4)}
    for name in "ab":
        write(root / name, [view, view])


def hypersim(root: Path) -> None:
    """Two scenes to train on, and one of the official val."""
    for number, split in enumerate(["train", "val", "train"], 1):
        write_scene(root, f"ai_001_00{number}", split=split)


PI3 = {
    "folder": own_folders,
    "scannet": lambda root: [scannet(root, f"scene000{i}_00") for i in range(2)],
    "tartanair": lambda root: [tartanair(root, f"{name}/Easy/P000") for name in "ab"],
    "co3d": co3d_download,
    "co3d lists": co3d_lists,
    "wai": partial(walls, write_wai),
    "vggt_omega": partial(walls, write_omega),
    "hypersim": hypersim,
} | {layout: partial(benchmark, layout) for layout in FRAMES}
STEREO = forms(*random_pair(0))


def frames_of(reader) -> dict:
    return {reader.name(item): reader.usable(item) for item in range(len(reader))}


def samples_of(system: str, root: Path) -> dict:
    """What train.py finds. It stores an index, or uses the stored one."""
    if system == "pi3":
        return frames_of(find_reader(root))
    if system == "stereo":
        return {pair.name: pair for pair in list_pairs(root, split="train")}
    return {"samples": list({"lbm": list_sequences, "mvdiff": list_objects}[system](root))}


def write_linked(system: str, home: Path) -> Path:
    """A set with a scene of its own, a linked one, and two links to what val/ holds out."""
    write_scenes(system, home, "set/train/a", "store/b", "store/c", "set/val/d")
    link(home, {"set/train/b": "store/b", "set/train/c": "store/c", "set/val/c": "store/c"})
    link(home, {"set/train/d": "set/val/d"})
    return home / "set/train"


# ------------------------------------------------------------------------------ indexes


def indexing(home: Path, read, command=None, written: tuple[Path, ...] = ()) -> Trial:
    """read(): opens a set, and returns its samples. command: what is disturbed, if not that."""
    age(home)
    found = {}

    def opening() -> None:
        found["samples"] = read()

    result = lambda: found.pop("samples", None) or read()
    trial = Trial(home, [home / "cache", *written], command or opening, result, opening)
    assert trial.expected
    return trial


@pytest.mark.parametrize("layout", [pytest.param(it, marks=[slow] * (it != "co3d")) for it in PI3])
def test_indexing_sequences(layout, home):
    PI3[layout](home / "set")
    trial = indexing(home, lambda: frames_of(open_reader(layout.split()[0], home / "set")))
    assert [len(frames) for frames in trial.expected.values()] == [2, 2]
    trial.fail_each_operation()


@slow
@pytest.mark.parametrize("layout", STEREO)
def test_indexing_pairs(layout, home):
    for name, content in STEREO[layout][1].items():
        put_label(home / "set" / name, content)
    indexing(home, partial(samples_of, "stereo", home / "set")).fail_each_operation()


@slow
def test_indexing_pickled_videos(home):
    video = {"video": np.zeros((2, 8, 8, 3), np.uint8), "points": np.zeros((1, 2, 2))}
    video["occluded"] = np.zeros((1, 2), bool)
    put(home / "set/tapvid_davis.pkl", pickle.dumps({"a": video, "b": video}))
    read = lambda: {"videos": list_videos(home / "set/tapvid_davis.pkl", "davis")}
    trial = indexing(home, read)
    assert trial.expected == {"videos": [["a", "b"]]}
    trial.fail_each_operation()


@slow
@pytest.mark.parametrize("system", ["lbm", "stereo", "pi3", "mvdiff"])
def test_indexing_linked_scenes(system, home):
    root = write_linked(system, home)
    trial = indexing(home, partial(samples_of, system, root))
    assert len(trial.expected.get("samples", trial.expected)) == 2
    trial.fail_each_operation()


@slow
@pytest.mark.parametrize("system", ["lbm", "stereo", "pi3", "mvdiff"])
def test_training_after_a_disturbed_index_command(system, home):
    root = home / "set"
    write_scenes(system, root, "a", "b")
    read = partial(samples_of, system, root)
    indexing(home, read, partial(tool, system, "index", root), (root,)).fail_each_operation()


@slow
@pytest.mark.parametrize("state", ["new", "grown"])
def test_the_lists_of_moge(state, home):
    """Scene b is a link. The set that has grown since its last index holds b out."""
    root = home / "set"
    write_scenes("moge", home, "set/a", "store/b")
    link(home, {"set/b": "store/b"})
    if state == "grown":
        tool("moge", "index", root)
        put(root / ".train.txt", "a/0\n")
        put(root / ".val.txt", "b/0\n")
        age(home)
    write_scenes("moge", root, "c")
    trial = Trial(home, [root], partial(tool, "moge", "index", root), partial(files_in, root))
    assert trial.expected[".index.txt"].split() == [b"a/0", b"b/0", b"c/0"]
    trial.fail_each_operation()


@pytest.mark.parametrize("file", ["frame_annotations.jgz", "set_lists/set_lists_fewview_dev.json"])
def test_a_long_outage_changes_neither_the_categories_nor_the_split(file, home):
    co3d_download(home / "set")
    trial = indexing(home, lambda: frames_of(open_reader("co3d", home / "set")))
    trial.fail_throughout(home / "set/cup" / file)


def test_a_long_outage_loses_no_linked_scene(home):
    root = write_linked("lbm", home)
    trial = indexing(home, partial(samples_of, "lbm", root))
    trial.fail_throughout(root / "b", home / "set/val/c")


def test_a_long_outage_of_a_pose_file_ends_the_listing(home):
    own_folders(home / "set")
    trial = indexing(home, lambda: frames_of(open_reader("folder", home / "set")))
    assert "0000.txt" in trial.disturb(Disk(home, outage=home / "set/a/pose/0000.txt"))
    assert trial.harm() == ""


# ------------------------------------------------------------------------------ convert


def converting(project: Project, val: int = 1, result=None) -> Trial:
    """result: what must be equal in the end; by default all files but those that are set aside.
    With a result of its own, a conversion may skip frames, so its exit code does not count.
    """
    words = project.words(val=val)
    command = partial(project.tool, *words) if result else partial(tool, project.system, *words)
    result = result or partial(files_in, project.out, ".set_aside/")
    home = project.out.parent
    return Trial(home, [project.out, home / "cache"], command, result)


def add_short(project: Project, *names: str) -> None:
    project.val_frames = 2
    project.add(*names, count=4 if project.system == "mvdiff" else 2)
    age(project.source)


@slow
@pytest.mark.parametrize("state", ["new", "grown"])
@pytest.mark.parametrize("system", ALL)
def test_converting(project, state, home):
    add_short(project, "a", "b")
    if state == "grown":
        project.convert()
        project.add("c", count=4 if project.system == "mvdiff" else 2)
        age(project.source / "c")
    converting(project).fail_each_operation()


@pytest.mark.parametrize("system", [pytest.param(it, marks=[slow] * (it != "moge")) for it in ALL])
def test_converting_after_a_long_outage_of_one_file(project, home):
    add_short(project, "a", "b")
    files = {path.parent: path for path in sorted((home / "in/b").rglob("*.*"))}
    if project.system == "moge":  # it reads no poses
        del files[home / "in/b/pose"]
    converting(project).fail_throughout(*files.values())


@pytest.mark.parametrize("system", ["moge"])
def test_a_second_outage_removes_no_converted_frame(project, home):
    add_short(project, "a", "b")
    trial = converting(project)
    assert trial.disturb(Disk(home, outage=home / "in/b/color/0000.png"))
    assert trial.run(trial.command, Disk(home, outage=home / "in/b/depth/0001.npy"))
    assert trial.harm() == ""
    project.relabel("b")
    assert trial.run(trial.command, Disk(home, outage=home / "in/b/depth/0001.npy"))
    assert files_in(home / "out", ".set_aside/") == trial.expected


def converting_hypersim(home: Path) -> Trial:
    for name, split in (("ai_001_001", "val"), ("ai_001_002", "train"), ("ai_001_003", "train")):
        write_scene(home / "in", name, split=split, count=1)
    age(home)
    command = partial(tool, "moge", "convert", home / "in", home / "out")
    result = partial(files_in, home / "out", ".set_aside/")
    trial = Trial(home, [home / "out", home / "cache"], command, result)
    assert len(trial.expected[".index.txt"].split()) == 2
    return trial


@slow
@pytest.mark.usefixtures("project")
@pytest.mark.parametrize("system", ["moge"])
def test_converting_hypersim(system, home):
    converting_hypersim(home).fail_each_operation()


@slow
@pytest.mark.parametrize(
    "file", [CAMERAS, SPLIT, f"ai_001_003/{ORIENTATIONS}", f"ai_001_003/{distance_file(0)}"]
)
def test_converting_hypersim_after_a_long_outage_of_one_file(file, home):
    converting_hypersim(home).fail_throughout(home / "in" / file)


class Outage(Disk):
    """The files that match a pattern can be opened `spared` times each, and then no more."""

    def __init__(self, home: Path, pattern: str, spared: int):
        super().__init__(home)
        self.pattern = pattern
        self.spared = spared
        self.opened = []

    def check(self, operation: str, path) -> None:
        if operation == "open" and re.search(self.pattern, str(path)):
            self.opened.append(str(path))
            if self.opened.count(str(path)) > self.spared:
                self.outage = str(path)
                super().check(operation, path)


def assert_mended(trial: Trial, pattern: str) -> None:
    """Whenever the outage begins, the next command gives the result of an undisturbed one."""
    for spared in count():
        trial.disturb(disk := Outage(trial.home, pattern, spared))
        if disk.fault is None:
            break
        assert trial.harm() == "", f"after {spared} reads"
    assert spared > 0


@pytest.mark.expensive
@with_systems(ALL, "pi3")
def test_frames_after_a_damaged_one_are_fetched(project):
    project.add("a", "b", count=4 if project.system == "mvdiff" else 5)
    min((project.source / "a").rglob("0001.png")).write_bytes(b"")
    names = lambda: (str(it.relative_to(project.out)) for it in project.out.rglob("*.*"))
    samples = lambda: {it: True for it in names() if not it.startswith(".")}
    trial = converting(project, 0, samples)
    assert len(trial.expected) >= 6
    labels = "png" if project.system in ("lbm", "mvdiff") else "npy"
    assert_mended(trial, rf"/in/.*/0004\.{labels}$")


# ------------------------------------------------------------------------------ moge's split

# moge holds out frames, so a frame that is skipped could move the cut.

moge_only = pytest.mark.parametrize("system", [pytest.param("moge", marks=pytest.mark.expensive)])
HYPERSIM = "ai_001_001/cam_00/00000"


def split_of(project: Project) -> dict[str, list[str]]:
    return {it: (project.out / f".{it}.txt").read_text().split() for it in ("train", "val")}


def splitting(project: Project) -> Trial:
    """With --val 3."""
    project.val_frames = 3
    return converting(project, 1, partial(split_of, project))


@moge_only
@pytest.mark.parametrize("is_public, frames", [(False, "567"), (True, "6")])
def test_an_outage_does_not_change_which_frames_are_held_out(is_public, frames, project):
    if is_public:
        write_scene(project.source, count=8)
    else:
        project.add("a", count=8)
    trial = splitting(project)
    assert trial.expected["val"] == [(HYPERSIM if is_public else "a/000") + it for it in "567"]
    assert_mended(trial, rf"/in/.*(depth/000[{frames}]|000[{frames}]\.depth)")


@moge_only
def test_a_scene_that_is_added_during_an_outage_stays_on_one_side(project):
    project.add("a", "b")
    splitting(project)
    project.add("c")
    trial = splitting(project)
    assert trial.expected["val"] == [f"b/000{i}" for i in range(4)]
    assert_mended(trial, r"/in/c/depth/0003")


@moge_only
@pytest.mark.parametrize("added", one_of(["0", "a", "c"], "c"))
def test_a_first_conversion_that_an_outage_has_ended_does_not_decide_the_split(added, project):
    project.add("a", count=8)
    trial = splitting(project)
    assert "0006" in trial.disturb(Outage(trial.home, r"/in/a/depth/0006", 0))
    project.add(added, count=12)
    assert trial.run(trial.command) == ""
    after_outage = split_of(project)
    assert trial.disturb(None) == "" and after_outage == split_of(project)


@moge_only
def test_a_shortened_val_is_not_filled_from_an_added_scene(project):
    project.add("a", count=8)
    splitting(project)
    (project.out / ".val.txt").write_text("a/0006\na/0007\n")
    project.add("c", count=6)
    trial = splitting(project)
    assert trial.expected["val"] == ["a/0006", "a/0007"]
    assert_mended(trial, r"/in/c/depth/000[45]")


@moge_only
def test_frames_without_depth_are_not_held_out(project):
    write_scene(project.source, count=8)
    for number in (5, 6, 7):
        write_array(project.source / "ai_001_001" / distance_file(number), np.zeros((48, 64)))
    trial = splitting(project)
    assert trial.expected["val"] == [HYPERSIM + it for it in "234"]
    assert_mended(trial, r"/in/.*/frame\.0001\.depth")


@moge_only
def test_the_split_is_the_same_if_the_next_conversion_ends_early_too(project):
    project.add("a", count=8)
    trial = splitting(project)
    trial.disturb(Outage(trial.home, r"/in/a/depth/0006", 0))
    with mock.patch.object(_lists, "split_sources", side_effect=RuntimeError("killed")):
        assert "killed" in trial.run(trial.command)
    assert trial.harm() == ""


@moge_only
@pytest.mark.parametrize("option", one_of(["--overwrite", "--stride 2"], "--overwrite"))
def test_a_held_out_frame_that_cannot_be_read_stays_held_out(option, project):
    project.add("a", count=8)
    trial = splitting(project)
    command = partial(project.tool, *project.words(*option.split()))
    trial.run(command, disk := Outage(trial.home, r"/in/a/depth/0007", 0))
    assert bool(disk.fault) == (option == "--overwrite")  # the stride passes over that frame
    assert ("a/0007" in split_of(project)["val"]) == bool(disk.fault)
    assert trial.harm() == ""


# ------------------------------------------------------------------------------ prepare and pack


@slow
@pytest.mark.parametrize("system", ["lbm", "mvdiff"])
def test_preparing(system, home):
    write_scenes(system, home / "set", "a", "b")
    age(home)
    options = ["--resolution", 16] if system == "mvdiff" else []
    command = partial(tool, system, "prepare", home / "set", "--out", home / "out", *options)
    written = [home / "out", home / "cache"]
    Trial(home, written, command, partial(files_in, home / "out")).fail_each_operation()


@slow
def test_packing(home):
    root = write_linked("stereo", home)
    age(home)
    out = home / "out"
    command = partial(commands.pack, root, out)

    def unless_packed() -> None:
        """A finished pack is never written again."""
        if not (out / "shards.json").exists():
            command()

    def result() -> dict:
        files = files_in(out)
        record = json.loads(files.pop("shards.json"))
        return files | {key: record.get(key) for key in ("digest", "links", "held_out")}

    Trial(home, [out], command, result, unless_packed).fail_each_operation()
