"""`tools/data.py check` takes every kind of data that `train.py --data` takes, and finds the same
samples in it.
"""

import pickle
import re
import shutil
from importlib import import_module
from unittest import mock

import cv2
import fsspec
import lbm_runs
import numpy as np
import pytest
from open_scenes import render_scene, write_omega, write_wai
from pi3_scenes import small_scenes, write_co3d, write_scannet
from pi3_walks import walk, write_sequence
from remember import remembered
from repetitions import repetition
from runs import ROOT, call, generated, script
from stereo_trees import forms, put, random_pair
from systems import NAMES, SYSTEMS, tiny_data
from user_classes import HEAD

from common.tools import commands
from lbm import agreement as lbm_agreement
from lbm.readers import load_pickle
from pi3.readers import find_reader
from pi3.tools.data import find_readers
from stereo import readers as stereo_readers
from stereo.dataset import StereoSet, open_sets
from stereo.readers import left_images, list_pairs, shown_name
from stereo.tools.data import textured_pair, write_pair

pytestmark = pytest.mark.usefixtures("run_opencv_once")

CLASSES = """
Clips = Items(lambda i: clip(), 2)
Pairs = Items(lambda i: pair(), 2)
Frames = Items(frame, 2)
Sequences = Items(lambda i: [frame(0), frame(0)], 2)

def disc(i):
    alpha = cv2.circle(np.zeros((32, 32), np.uint8), (16, 16), 9, 255, -1)
    color = np.stack([np.dstack([alpha // 2] * 3 + [alpha])] * 6)
    return {"color": color, "normal": np.broadcast_to([-0.6, 0.0, 0.8], (6, 32, 32, 3))}

Objects = Items(disc, 2)
"""


@pytest.fixture(autouse=True)
def compare_once(monkeypatch):
    """Each form of a data set has the same samples, whose labels are compared with them once."""
    monkeypatch.setattr(lbm_agreement, "check", remembered(lbm_agreement.check))
    monkeypatch.setattr(stereo_readers, "check", remembered(stereo_readers.check))


@pytest.fixture
def check(tmp_path, capsys):
    def check(system: str, root, *options) -> str:
        """What `check` prints. It must have drawn some samples."""
        main = import_module(f"{system}.tools.data").main
        capsys.readouterr()
        call(main, "check", root, "--workers", 1, "--out", tmp_path / "check.png", *options)
        assert (tmp_path / "check.png").exists()
        (tmp_path / "check.png").unlink()
        return capsys.readouterr().out

    return check


@pytest.fixture
def classes(tmp_path) -> str:
    (tmp_path / "mine.py").write_text(HEAD + CLASSES)
    return f"{tmp_path}/mine.py:"


def stored(folder, tmp_path) -> list[str]:
    """A data set as a folder, packed, and packed at an address."""
    packed = tmp_path / f"packed_{folder.name}"
    commands.pack(folder, packed)
    address = f"memory://{tmp_path.name}_{folder.name}"
    for file in packed.iterdir():
        fsspec.filesystem("memory").pipe(f"{address}/{file.name}", file.read_bytes())
    return [f"{folder}/", str(packed), address]


def training_config(system: str, root, *options):
    own = ROOT / system / "configs" / "own.yaml"
    words = ["--config", own, "--data", root, *options]
    return import_module(f"{system}.train").parse(list(map(str, words)))


@pytest.mark.parametrize("system", SYSTEMS)
def test_the_help_says_what_the_check_finds_and_misses(system):
    text = script(f"{system}/tools/data.py", "check", "--help")
    assert "\nFinds:" in text and "\nMisses:" in text


@pytest.mark.parametrize("name", NAMES)
def test_check_reads_on_its_workers(name, tmp_path, tmp_path_factory, monkeypatch):
    class Reached(Exception):
        pass

    def reading(count, read, scope, unit):
        read(0)
        raise Reached(scope.workers)

    monkeypatch.setattr(f"{name}.tools.check.read_all", reading)
    root = tiny_data(tmp_path_factory, name) / {"lbm": "movi_f"}.get(name, "")
    words = ["check", root, "--workers", 3, "--out", tmp_path / "check.png"]
    words += ["data.frames=2"] if name == "lbm" else []
    with pytest.raises(Reached, match="3"):
        call(import_module(f"{name}.tools.data").main, *words)


# ------------------------------------------------------------------------------ lbm


SHORT = ("--data.frames", 4, "--model.input_size", "[64,96]")


@pytest.fixture
def converted_clips(tmp_path, tmp_path_factory):
    """As `convert --val` writes them."""
    own = shutil.copytree(lbm_runs.clips(tmp_path_factory), tmp_path / "own")
    (own / "movi_f").rename(own / "kubric")
    return own


@pytest.mark.expensive
def test_every_form_of_clips(converted_clips, check, classes, tmp_path, tmp_path_factory):
    clips = lbm_runs.clips(tmp_path_factory)
    script("lbm/tools/data.py", "prepare", clips / "movi_f", "--out", tmp_path / "prepared")
    for root in (clips / "movi_f", tmp_path / "prepared"):
        assert check("lbm", root, *SHORT).endswith("0 problems in 3 sequences\n")
    for root in (clips, *stored(converted_clips, tmp_path)):
        output = check("lbm", root, *SHORT)
        assert output.endswith("0 problems in 3 sequences\n")
        assert "checked 2 of 2 videos in tapvid_davis.pkl" in output
    assert re.search(r"problems? in 2 sequences", check("lbm", classes + "Clips", *SHORT))


@pytest.mark.expensive
def test_lbm_finds_wrong_tracks_in_the_held_out_videos(converted_clips, check):
    path = converted_clips / "tapvid_davis.pkl"
    videos = load_pickle(path)
    for video in videos.values():
        video["known"] = np.ones_like(video["occluded"])
        video["points"] = video["points"][..., ::-1].copy()
    path.write_bytes(pickle.dumps(videos))
    output = check("lbm", converted_clips, *SHORT)
    assert "1 problem in 3 sequences" in output and "x and y are swapped" in output


# ------------------------------------------------------------------------------ stereo


@pytest.fixture
def pairs(tmp_path, tmp_path_factory):
    """train/ and val/, as `convert --val` writes them."""
    options = ("--scenes", "4", "--val_scenes", "2", "--size", "96x128")
    return shutil.copytree(generated(tmp_path_factory, "stereo", *options), tmp_path / "own")


@repetition  # of the tests of clips and sequences
def test_every_form_of_pairs(pairs, check, classes, tmp_path):
    for root in stored(pairs, tmp_path):
        assert check("stereo", root).endswith("0 problems in 6 pairs\n")
    assert check("stereo", pairs / "train").endswith("0 problems in 4 pairs\n")
    assert check("stereo", classes + "Pairs").endswith("0 problems in 2 pairs\n")
    layouts = forms(*random_pair(0))
    for name in ("middlebury", "kitti", "sintel"):  # side by side
        for path, content in layouts[name][1].items():
            put(tmp_path / "public" / name / path, content)
    assert re.search(r"problems? in 3 pairs", check("stereo", tmp_path / "public"))


@pytest.mark.expensive
def test_stereo_trains_without_the_pairs_that_check_lists(pairs, check, tmp_path):
    for file in ("train/left/disparity/0002.png", "val/left/disparity/0001.png"):
        (pairs / file).write_bytes(b"damaged")
    check("stereo", pairs, "--exclude", tmp_path / "bad.txt")
    assert (tmp_path / "bad.txt").read_text().split() == ["train/0002", "val/0001"]
    lists = [f"--{part}.datasets.0.exclude={tmp_path}/bad.txt" for part in ("data", "val")]
    cfg = training_config("stereo", pairs, "--val", pairs, *lists)
    trained, held_out = open_sets(cfg.data.datasets + cfg.val.datasets)
    assert [pair.name for pair in trained.pairs] == ["0000", "0001", "0003"]
    assert [pair.name for pair in held_out.pairs] == ["0000"]


@pytest.mark.expensive
def test_converted_pairs_are_shown_by_their_source_names(tmp_path, check):
    source, out = tmp_path / "source", tmp_path / "out"
    script("stereo/tools/data.py", "textures", source, "--pairs", 2)
    for file in list(source.glob("*/*/*.png")):
        file.rename(file.with_stem({"0000": "cellar", "0001": "garden"}[file.stem]))
    assert ": garden\n" in script("stereo/tools/data.py", "convert", source, out, "--val", 1)
    with mock.patch.object(cv2, "putText", wraps=cv2.putText) as put_text:
        check("stereo", out)
    written = {it.args[1] for it in put_text.call_args_list}
    names = {"cellar (train/000000)", "garden (val/000000)"}
    assert names | {"left image", "Disparity: small (far)"} <= written

    script("stereo/tools/data.py", "pack", out, tmp_path / "packed")
    assert set(map(shown_name, list_pairs(tmp_path / "packed"))) == names
    assert list(map(shown_name, list_pairs(source))) == ["cellar", "garden"]


@pytest.mark.expensive
def test_a_check_of_some_pairs_says_how_many(tmp_path):
    rng = np.random.default_rng(0)
    for number in range(10):
        left, right, disparity = textured_pair(rng)
        write_pair(tmp_path, f"{number}", [left, right], [disparity])
    assert "(8 of 10 checked)" in StereoSet(str(tmp_path)).check()
    pairs = list_pairs(tmp_path, exclude=["3"])
    assert list(left_images(pairs)) == [pair.left for pair in pairs] and len(pairs) == 9


# ------------------------------------------------------------------------------ moge


@repetition  # of the tests of clips and sequences
def test_every_form_of_images(check, classes, tmp_path, tmp_path_factory):
    options = ("--scenes", "6", "--val_scenes", "2", "--size", "64x80")
    images = shutil.copytree(generated(tmp_path_factory, "moge", *options), tmp_path / "own")
    for root in stored(images, tmp_path):
        assert check("moge", root).endswith("6 instances, 0 problems\n")
    assert "2 instances" in check("moge", classes + "Frames")

    (images / ".index.txt").unlink()
    assert training_config("moge", images).data.datasets[0].index == ".train.txt"
    assert check("moge", images).endswith("8 instances, 0 problems\n")
    (images / ".val.txt").write_text("")
    assert check("moge", images).endswith("6 instances, 0 problems\n")


# ------------------------------------------------------------------------------ pi3


FEW = ("--samples", 1, "--views", 2)


@pytest.fixture(scope="module")
def frames():
    return walk(2)


@pytest.mark.expensive
def test_every_form_of_sequences(frames, check, classes, tmp_path):
    for name in ("one", "val/two"):
        write_sequence(tmp_path / "own" / name, frames)
    both = "folder train: 1 sequence, folder val: 1 sequence; 0 problems\n"
    for root in stored(tmp_path / "own", tmp_path):
        assert check("pi3", root, *FEW).endswith(both)
    alone = "folder train: 1 sequence; 0 problems\n"
    assert check("pi3", tmp_path / "own" / "one", *FEW).endswith(alone)
    shutil.rmtree(tmp_path / "own" / "one" / "depth")
    assert check("pi3", tmp_path / "own" / "one", *FEW).endswith(alone)
    assert "class: 2 sequences" in check("pi3", classes + "Sequences", *FEW)


@pytest.mark.slow
def test_pi3_in_public_layouts(check, tmp_path, tmp_path_factory):
    views = render_scene(2)
    for name in ("a", "b"):  # two sets side by side
        write_wai(tmp_path / "wai" / name / "yard", views)
    write_omega(tmp_path / "omega" / "yard", views)
    found = {
        small_scenes(tmp_path_factory): "tartanair train: 2 sequences, tartanair val: 1 sequence",
        write_scannet(tmp_path / "scannet"): "scannet train: 1 sequence, scannet test: 1",
        write_co3d(tmp_path / "co3d"): "co3d train: 2 sequences",
        tmp_path / "wai": "wai train: 2 sequences",
        tmp_path / "omega": "vggt_omega train: 1 sequence",
    }
    for root, line in found.items():
        assert line in check("pi3", root, *FEW)


def test_pi3_reads_own_sequences_with_the_names_of_scannet(frames, check, tmp_path):
    write_sequence(tmp_path / "own" / "scene0000_00", frames)
    assert check("pi3", tmp_path / "own", *FEW).endswith("folder train: 1 sequence; 0 problems\n")


def test_pi3_says_nothing_of_hypersim_in_another_layout(tmp_path, capsys):
    view = {"rgb": np.zeros((18, 32, 3), np.uint8), "depth": np.ones((18, 32), np.float32)}
    view |= {"K": np.array([[30.0, 0, 16], [0, 30, 9], [0, 0, 1]]), "cam_to_world": np.eye(4)}
    write_omega(tmp_path / "ai_001_001", [view] * 2)
    assert type(find_reader(tmp_path)).__name__ == "VGGTOmega"
    assert list(find_readers(tmp_path, {})) == ["vggt_omega train"]
    assert "Hypersim" not in capsys.readouterr().out


# ------------------------------------------------------------------------------ mvdiff


@repetition  # of the tests of clips and sequences
def test_every_form_of_objects(check, classes, tmp_path, tmp_path_factory):
    renderings = generated(tmp_path_factory, "mvdiff", "--scenes", "5", "--size", "32x32")
    objects = shutil.copytree(renderings, tmp_path / "own")
    small = ("--resolution", 32)
    for root in stored(objects, tmp_path):
        assert check("mvdiff", root, *small).endswith("0 of 5 objects cannot be used\n")
    assert "of 2 objects" in check("mvdiff", classes + "Objects", *small)

    prepared = tmp_path / "prepared"
    script("mvdiff/tools/data.py", "prepare", objects, "--out", prepared, *small, "--num_views", 4)
    for root in stored(prepared, tmp_path):
        assert check("mvdiff", root).endswith("0 of 5 objects cannot be used\n")

    for file in objects.rglob("normals_*"):  # as `convert` writes turntable images
        file.unlink()
    output = check("mvdiff", objects, *small)
    assert "has no normals" in output and output.endswith("0 of 5 objects cannot be used\n")
