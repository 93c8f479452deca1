"""An I/O error while a set is indexed, converted or packed changes nothing for later commands."""

import json
import os
import pickle
import tempfile
from functools import partial
from importlib import import_module
from pathlib import Path

import numpy as np
import pytest
import runs
from failing_disk import Disk, Trial
from hypersim_scenes import CAMERAS, ORIENTATIONS, SPLIT, distance_file, write_scene
from open_scenes import SIZE, write_omega, write_wai
from pi3_downloads import co3d_viewpoint, put
from public_trees import scannet, tartanair
from sources import ALL, OPTIONS, relabel, write_source
from sources import project as project
from stereo_trees import forms, random_pair
from stereo_trees import put as put_label
from test_links import link, write_scenes

from common.files import index
from common.tools import commands
from lbm.readers import list_sequences, list_videos
from mvdiff.readers import list_objects
from pi3.readers import find_reader, open_reader
from stereo.readers import list_pairs

slow = pytest.mark.slow


@pytest.fixture
def home(tmp_path, monkeypatch) -> Path:
    """The failing disk. It also holds the user's cache, and the folder that stands in for that."""
    home = tmp_path / "disk"
    home.mkdir()
    monkeypatch.setenv("XDG_CACHE_HOME", str(home / "cache"))
    monkeypatch.setattr(tempfile, "tempdir", str(home / "cache"))
    monkeypatch.setattr(index, "SLOW", -1)  # so that even these small sets use their stored lists
    return home


def age(home: Path) -> None:
    """Backdates everything, so that nothing is read again merely because it is new."""
    for path in [home, *home.rglob("*")]:
        os.utime(path, (1e9, 1e9))


def tool(system: str, *words) -> None:
    code = runs.call(import_module(f"{system}.tools.data").main, *words)
    assert code == 0, f"exit code {code}"


def files_in(folder: Path, *but: str) -> dict[str, bytes]:
    """All files but the records in .written/, of which only the mark of unfinished work counts."""
    paths = {str(it.relative_to(folder)): it for it in folder.rglob("*") if it.is_file()}
    names = [it for it in paths if ".written/" not in it or it.endswith("/unfinished")]
    return {name: paths[name].read_bytes() for name in names if not name.startswith(but)}


# ------------------------------------------------------------------------------ layouts


def touch(root: Path, *forms: str) -> None:
    """Empty files for two frames of the scenes a and b. An index does not read images."""
    for form in forms:
        for scene in "ab":
            for number in range(2):
                put(root / form.format(scene=scene, n=number), b"")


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


def sintel(root: Path) -> None:
    touch(root, "final/{scene}/{n}.png", "depth/{scene}/{n}.dpt", "camdata_left/{scene}/{n}.cam")


def seven_scenes(root: Path) -> None:
    kinds = ("color.png", "depth.png", "pose.txt")
    touch(root, *("{scene}/seq-01/frame-{n:06d}." + kind for kind in kinds))
    for name in "ab":
        put(root / name / "TrainSplit.txt", "sequence1\n")


def nrgbd(root: Path) -> None:
    touch(root, "{scene}/images/img{n}.png", "{scene}/depth/depth{n}.png", "{scene}/poses.txt")


def dtu(root: Path) -> None:
    touch(root, "{scene}/images/{n:08d}.jpg", "{scene}/binary_masks/{n:08d}.png")
    touch(root, "{scene}/depths/{n:08d}.npy", "{scene}/cams/{n:08d}_cam.txt")


def eth3d(root: Path) -> None:
    touch(root, "{scene}/images/{n}.JPG", "{scene}/ground_truth_depth/{n}.JPG")
    views = "".join(f"{n + 1} 1 0 0 0 {n} 0 0 0 {n}.JPG\n1 1 -1\n" for n in range(2))
    for name in "ab":
        put(root / name / "dslr_calibration_jpg/images.txt", views)


def re10k(root: Path) -> None:
    touch(root, "{scene}/images/{n:04d}.png")
    for name in "ab":
        put(root / f"train/{name}.txt", "address\ncamera\ncamera\n")


def tum(root: Path) -> None:
    touch(root, "freiburg3_{scene}/rgb/{n}.png")
    for name in "ab":
        put(root / f"freiburg3_{name}/rgb.txt", "0 rgb/0.png\n1 rgb/1.png\n")
        put(root / f"freiburg3_{name}/groundtruth.txt", "0 0 0 0 0 0 0 1\n1 1 0 0 0 0 0 1\n")


def bonn(root: Path) -> None:
    touch(root, "rgbd_bonn_{scene}/rgb/{n}.png", "rgbd_bonn_{scene}/depth/{n}.png")


def kitti(root: Path) -> None:
    touch(root, "day/day_drive_{scene}/image_02/data/{n}.png")
    touch(root, "val/day_drive_{scene}/proj_depth/groundtruth/image_02/{n}.png")


PI3 = {
    "folder": own_folders,
    "scannet": lambda root: [scannet(root, f"scene000{i}_00") for i in range(2)],
    "tartanair": lambda root: [tartanair(root, f"{name}/Easy/P000") for name in "ab"],
    "co3d": co3d_download,
    "co3d lists": co3d_lists,
    "wai": partial(walls, write_wai),
    "vggt_omega": partial(walls, write_omega),
}
PI3 |= {it.__name__: it for it in (hypersim, sintel, seven_scenes, nrgbd, dtu, eth3d, re10k)}
PI3 |= {it.__name__: it for it in (tum, bonn, kitti)}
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
@pytest.mark.parametrize("system", ["lbm", "mvdiff"])
def test_indexing_folders(system, home):
    write_scenes(system, home / "set", "a", "b")
    trial = indexing(home, partial(samples_of, system, home / "set"))
    assert trial.expected == {"samples": ["a", "b"]}
    trial.fail_each_operation()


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


# ------------------------------------------------------------------------------ conversions


def converting(system: str, home: Path, is_grown: bool = False) -> Trial:
    """Two recordings, of which b is held out. is_grown: they are converted, and c is new."""
    words = ["convert", home / "in", home / "out", *OPTIONS.get(system, [])]
    if system != "mvdiff":
        words += ["--val", 2 if system in ("stereo", "moge") else 1]
    command = partial(tool, system, *words)
    frames = 4 if system == "mvdiff" else 2
    for name in "ab":
        write_source(system, home / "in" / name, frames)
    age(home)
    if is_grown:
        command()
        write_source(system, home / "in/c", frames)
        age(home / "in/c")
    result = partial(files_in, home / "out", ".set_aside/")  # which may keep a disturbed result
    return Trial(home, [home / "out", home / "cache"], command, result)


@slow
@pytest.mark.usefixtures("project")
@pytest.mark.parametrize("state", ["new", "grown"])
@pytest.mark.parametrize("system", ALL)
def test_converting(system, state, home):
    converting(system, home, state == "grown").fail_each_operation()


@pytest.mark.usefixtures("project")
@pytest.mark.parametrize("system", [pytest.param(it, marks=[slow] * (it != "moge")) for it in ALL])
def test_converting_after_a_long_outage_of_one_file(system, home):
    trial = converting(system, home)
    files = {path.parent: path for path in sorted((home / "in/b").rglob("*.*"))}
    if system == "moge":  # it reads no poses
        del files[home / "in/b/pose"]
    trial.fail_throughout(*files.values())


@pytest.mark.usefixtures("project")
@pytest.mark.parametrize("system", ["moge"])
def test_a_second_outage_removes_no_converted_frame(system, home):
    trial = converting(system, home)
    assert trial.disturb(Disk(home, outage=home / "in/b/color/0000.png"))
    assert trial.run(trial.command, Disk(home, outage=home / "in/b/depth/0001.npy"))
    assert trial.harm() == ""
    relabel("moge", home / "in/b", 3.0)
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
