"""pi3/user_data.py: a user's data set class, FILE.py:NAME."""

import json

import numpy as np
import pytest
import street
import torch
from pi3_drone import SIZE, as_class, drawn, poses_at
from pi3_runs import JOINT, PI3X, fit, own, save_x
from pi3_walks import walk, write_sequence
from repetitions import long_only
from runs import checkpoint, metrics, script

from common import data
from pi3 import agreement, train
from pi3.dataset import Mixture, open_split, unpack
from pi3.draw import draw_batch
from pi3.readers import find_reader, open_reader
from pi3.training import validation

pytestmark = pytest.mark.usefixtures("run_opencv_once")
SOURCE = """
from pathlib import Path

import cv2
import numpy as np
import torch

HERE = Path(__file__).parent
K = np.array([[80, 0, 79.5], [0, 80, 59.5], [0, 0, 1]])


def frame(number, **more):
    name = f"{number:03d}"
    image = cv2.imread(str(HERE / "files/one/color" / f"{name}.png"))[..., ::-1]
    depth = cv2.imread(str(HERE / "files/one/depth" / f"{name}.png"), -1)
    pose = np.loadtxt(HERE / "files/one/pose" / f"{name}.txt")
    return {"image": image, "depth": depth, "intrinsics": K, "pose": pose} | more


def changed(change):
    return [[change(frame(number)) for number in range(4)]]


def same():
    return changed(dict)


def labelled():
    def label(it):
        more = {"near": it["depth"] < 4000, "copy": torch.tensor(it["depth"].astype(np.int32))}
        return it | more | {"colours": it["image"], "time": 0.5, "camera": "left"}

    return changed(label)


def two_sizes():
    frames = [frame(number) for number in range(4)]
    for it in frames[1::2]:
        it |= {"image": it["image"][10:-10], "depth": it["depth"][10:-10]}
        it["intrinsics"] = (80, 80, 79.5, 49.5)
    return [frames]


class Video:
    def __init__(self, index):
        self.index = index

    def __len__(self):
        return 1000

    def __getitem__(self, number):
        with open(HERE / "read.txt", "a") as file:
            print(self.index, number, file=file)
        return frame(number % 4)


class Many:
    def __len__(self):
        return 10**5

    def __getitem__(self, index):
        return Video(index)


class OneBroken:
    def __len__(self):
        return 3

    def __getitem__(self, index):
        if index == 1:
            raise KeyError("gone")
        return same()[0]


without = lambda it, key: {name: value for name, value in it.items() if name != key}
poses_alone = lambda: changed(lambda it: without(it, "depth") | {"has_depth": False})
no_unit = lambda: changed(lambda it: it | {"in_metres": False, "has_normals": False})
masked = lambda: changed(lambda it: it | {"mask": it["depth"] < 4000, "sky": it["depth"] == 0})
no_depth = lambda: changed(lambda it: without(it, "depth"))
channels_first = lambda: changed(lambda it: it | {"image": it["image"].transpose(2, 0, 1)})
unit_range = lambda: changed(lambda it: it | {"image": it["image"] / 255})
small_depth = lambda: changed(lambda it: it | {"depth": it["depth"][::2, ::2]})
skewed = lambda: changed(lambda it: it | {"intrinsics": K + np.diag([8, 0], 1)})
normalised = lambda: changed(lambda it: it | {"intrinsics": K / [[160], [120], [1]]})
transposed = lambda: changed(lambda it: it | {"pose": it["pose"].T})
reserved = lambda: changed(lambda it: it | {"local_points": 1})
some_frames = lambda: [[frame(0, part=1), frame(1)]]
no_sequence = lambda: [frame(0)]
lost = lambda: [[frame(0, pose=np.full((4, 4), -np.inf)), *same()[0]]]
millimetres = lambda: changed(lambda it: it | {"depth": it["depth"].astype(float)})
metres = lambda **more: changed(lambda it: it | {"depth": it["depth"] / 1000} | more)
said_metres = lambda: metres(is_metric=True)
inverted = lambda: changed(lambda it: it | {"pose": np.linalg.inv(it["pose"])})
"""
KEY = (0, 3, 56, 42)


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    folder = tmp_path_factory.mktemp("class")
    write_sequence(folder / "files" / "one", walk(8)[:4])
    (folder / "mine.py").write_text(SOURCE)
    return folder


def losses(workspace):
    rows = metrics(workspace)
    return [rows[step]["loss/loss"] for step in (1, 2, 3)], rows[3]["val/point_error"]


@pytest.mark.expensive
def test_a_class_gives_the_losses_of_files_also_when_resumed_with_workers(home, tmp_path):
    fit(home / "files", tmp_path / "files")
    fit(f"{home}/mine.py:same", tmp_path / "class", "max_steps=2")
    fit(f"{home}/mine.py:same", tmp_path / "class", "workers=1")
    assert losses(tmp_path / "class") == losses(tmp_path / "files")
    weights = [checkpoint(tmp_path / run, 3)["model"] for run in ("class", "files")]
    torch.testing.assert_close(*weights, rtol=0, atol=0)


def test_further_keys_follow_the_crop_and_change_nothing_else(home):
    plain = Mixture(home / "files").read(KEY)
    sample = Mixture(f"{home}/mine.py:labelled").read(KEY)
    for key in ("images", "depth", "intrinsics", "poses"):
        np.testing.assert_array_equal(sample[key], plain[key])
    assert sample["copy"].dtype == np.int32 and sample["near"].dtype == bool
    np.testing.assert_allclose(sample["copy"] / 1000, sample["depth"], atol=1e-5)
    assert sample["colours"].shape == (3, 42, 56, 3) and sample["camera"] == ["left"] * 3
    assert sample["path"].startswith(f"{home}/mine.py:labelled[0] (frames")
    batch = data.stack([sample, sample])
    assert unpack(batch)["time"].tolist() == [[0.5] * 3] * 2
    assert unpack(data.stack([plain])).keys() == unpack(batch).keys() - sample.keys() | {
        *("images", "intrinsics", "poses", "has_normals", "has_depth")
    }
    out = {"local_points": unpack(batch)["local_points"]}
    rows = len(draw_batch(batch, out)) - len(draw_batch(data.stack([plain]), out))
    assert rows >= 2 * 160  # near and copy
    assert Mixture(f"{home}/mine.py:labelled", views=2)[1]["near"].shape == (2, 224, 224)


@pytest.mark.expensive
@pytest.mark.parametrize("network", ["pi3", *long_only("pi3x")])
def test_further_keys_reach_the_loss_in_a_mixture_and_in_validation(
    home, tmp_path, monkeypatch, network
):
    """A class is mixed with files, and is replayed and scored as the reference too."""
    seen = []

    def total_loss(out, batch, *arguments):
        assert batch["near"].shape == batch["mask"].shape and batch["near"].dtype == torch.bool
        for has_key, copy, points in zip(
            batch["has_copy"], batch["copy"], batch["local_points"], strict=True
        ):
            torch.testing.assert_close(copy / 1000, points[..., 2] * has_key)
            seen.append((torch.is_grad_enabled(), bool(has_key)))
        return original(out, batch, *arguments)

    original = train.total_loss
    monkeypatch.setattr("pi3.training.pi3x_loss.total_loss", total_loss)
    monkeypatch.setattr(validation, "total_loss", total_loss)
    monkeypatch.setattr(validation, "REFERENCE", 1)
    name = f"{home}/mine.py:labelled"
    more = [f"data.sintel.root={name}", "data.weights.sintel=1", "val.first=true", "val.drawn=1"]
    more += ["data.replay=0.3", f"data.replay_from={name}", f"val.keep={name}"]
    output = fit(home / "files", tmp_path, *more, *PI3X * (network == "pi3x"))
    assert set(seen) == {(True, True), (True, False), (False, True), (False, False)}
    assert "'near' of" in output and "has_near" in output
    assert "reference/point_error" in metrics(tmp_path)[3]


@pytest.mark.expensive
def test_many_sequences_are_read_only_where_they_are_chosen(home, tmp_path):
    name = f"{home}/mine.py:Many"
    read = lambda: (home / "read.txt").read_text().splitlines()
    samples = Mixture(name)
    assert len(read()) == 8
    sample = samples.read(KEY)
    assert read()[8:] == [f"{sample['sequence']} {number}" for number in sample["frames"]]
    fit(name, tmp_path)
    words = "--limit 1 --metrics pose --views 2 --no_check".split()
    assert "1 sequence" in script("pi3/eval.py", "--checkpoint", tmp_path, "--data", name, *words)
    assert len(read()) < 70


@pytest.mark.expensive
def test_frames_of_two_sizes_are_trained_on_checked_and_scored(home, tmp_path):
    name = f"{home}/mine.py:two_sizes"
    assert Mixture(name).read((0, 4, 56, 42))["images"].shape == (4, 42, 56, 3)
    output = script("pi3/tools/data.py", "check", name, "--out", tmp_path / "check.png")
    assert "inliers" in output and "0 problems" in output
    words = ["--data", name, "--no_check", "--metrics", "depth", "--align", "median"]
    script("pi3/eval.py", "--checkpoint", "small", *words, "--out", tmp_path / "scores.json")
    scores = json.loads((tmp_path / "scores.json").read_text())["all"]
    cropped = np.s_[10:-10, 13:-13]  # at a tie, to the first frame's aspect ratio, as in infer.py
    depths = [depth[cropped] if n % 2 else depth for n, (_, depth, _) in enumerate(walk(8)[:4])]
    assert scores["valid_pixels"] == sum((depth > 0).sum() for depth in depths)


@pytest.mark.expensive
def test_optional_keys_and_options(home, tmp_path):
    read = lambda name, **options: Mixture([open_reader("folder", name, **options)]).read(KEY)
    plain = read(home / "files")
    alone = read(f"{home}/mine.py:poses_alone")
    assert not alone["has_depth"] and not alone["depth"].any()
    no_unit = read(f"{home}/mine.py:no_unit")
    assert plain["in_metres"] and not no_unit["in_metres"] and not no_unit["has_normals"]
    masked = read(f"{home}/mine.py:masked")
    np.testing.assert_array_equal(masked["depth"], plain["depth"] * (plain["depth"] < 4))
    np.testing.assert_array_equal(masked["sky"], plain["depth"] == 0)
    inverted = read(f"{home}/mine.py:inverted", poses="world_to_camera", depth_scale=500.0)
    np.testing.assert_allclose(inverted["poses"], plain["poses"], atol=1e-5)
    np.testing.assert_allclose(inverted["depth"], 2 * plain["depth"])
    (tmp_path / "bad.txt").write_text("1\n")
    section = {"root": f"{home}/mine.py:OneBroken", "exclude": tmp_path / "bad.txt"}
    reader = open_split("co3d", section | {"mask_bg": "rand"}, "train")
    assert [reader.name(item) for item in range(len(reader))] == ["0", "2"]
    with pytest.raises(ValueError, match="`camera`"):
        read(f"{home}/mine.py:same", camera="left")
    refusal = script("pi3/tools/data.py", "pack", f"{home}/mine.py:same", tmp_path / "a", code=2)
    assert "`pack`" in refusal and "mine.py:same" in refusal


@pytest.mark.expensive
def test_a_broken_sequence_is_replaced_in_training_and_left_out_by_eval(home):
    name = f"{home}/mine.py:OneBroken"
    samples = data.Guarded(Mixture(name).read)
    reasons = [line for position in range(8) for line in samples[(position, 2, 42, 28)]["bad"]]
    assert reasons and all("OneBroken[1]" in line and "KeyError" in line for line in reasons)
    words = ["--data", name, "--no_check", "--metrics", "pose", "--width", 56]
    output = script("pi3/eval.py", "--checkpoint", "small", *words, code=1)
    assert "skipped: " in output and "2 sequences" in output


@pytest.mark.expensive
def test_a_sequence_with_a_lost_pose_is_checked_and_scored(home):
    name = f"{home}/mine.py:lost"
    (line,) = agreement.check([find_reader(name)])
    assert "reprojection inliers" in line and "cannot tell" not in line
    words = ["--data", name, "--no_check", "--metrics", "pose", "--width", 56]
    assert "1 sequence" in script("pi3/eval.py", "--checkpoint", "small", *words)


@pytest.mark.expensive
def test_float_millimetres_need_depth_scale_and_are_not_blamed_on_the_poses(home):
    finding = agreement.examine(find_reader(f"{home}/mine.py:millimetres"), 0)
    assert finding.setting == "data.folder.depth_scale=1000"
    reader = open_reader("folder", f"{home}/mine.py:millimetres", depth_scale=1000)
    expected = Mixture(home / "files").read(KEY)["depth"]
    np.testing.assert_array_equal(Mixture([reader]).read(KEY)["depth"], expected)


@pytest.mark.expensive
def test_pi3x_learns_metres_only_from_floats_that_say_so(home, tmp_path):
    words = [*PI3X, "max_steps=1", "val.samples.folder=0"]
    assert "is_metric" in fit(f"{home}/mine.py:metres", tmp_path / "a", *words, code=2)
    fit(f"{home}/mine.py:said_metres", tmp_path / "a", *words)
    assert metrics(tmp_path / "a")[1]["loss/metric"] > 0


MISTAKES = {
    "no_depth": "'depth' is missing",
    "channels_first": "'image' is channels-first",
    "unit_range": "'image' has values in",
    "small_depth": "'depth' has shape",
    "skewed": "'intrinsics' has a skew",
    "normalised": "'intrinsics' has the principal point",
    "transposed": "'pose' has the last row",
    "reserved": "'local_points' is a reserved batch key",
    "some_frames": "'part' is missing from some frames",
    "no_sequence": "expected a sequence of frames",
}


@pytest.mark.parametrize("name", MISTAKES)
def test_a_mistake_is_named_when_the_set_is_opened(home, name):
    with pytest.raises(ValueError, match=rf"mine.py:{name}\[0\].*{MISTAKES[name]}"):
        find_reader(f"{home}/mine.py:{name}")


@pytest.mark.expensive
def test_weights_never_import_the_class(home, tmp_path):
    file = tmp_path / "once.py"
    file.write_text(SOURCE.replace("Path(__file__).parent", f"Path({str(home)!r})"))
    fit(f"{file}:same", tmp_path / "run", "max_steps=1")
    file.write_text(f"open({str(tmp_path / 'imported')!r}, 'w')")
    photos = home / "files/one/color"
    script("pi3/infer.py", photos, "--checkpoint", tmp_path / "run", "--out", tmp_path / "scene")
    words = "max_steps=1", "val.samples.folder=0", f"init={tmp_path / 'run'}"
    fit(home / "files", tmp_path / "next", *words)
    script("pi3/tools/convert.py", "-i", tmp_path / "run", "-o", tmp_path / "a.safetensors")
    assert not (tmp_path / "imported").exists()
    assert b"once.py" not in (tmp_path / "a.safetensors").read_bytes()


@pytest.mark.expensive
def test_sky_and_metres_in_the_data_train_both(home, tmp_path):
    words = *JOINT, f"init={save_x(tmp_path)}", "max_steps=1", "val.samples.folder=0"
    fit(f"{home}/mine.py:masked", tmp_path / "run", *words)
    row = metrics(tmp_path / "run")[1]
    assert row["loss/confidence"] > 0 and row["loss/metric"] > 0
    assert "loss/preserved_scale" not in row


def test_the_sky_of_a_class_has_no_depth(tmp_path):
    view = street.view(*SIZE)
    root = as_class(tmp_path, poses_at(range(2)), depth=view.depth.clip(max=3000), sky=view.sky)
    (sample,) = drawn(own(root)[1], 2, 1)
    assert sample["sky"].any() and np.array_equal(sample["depth"] == 0, sample["sky"])


def test_a_class_may_have_a_scale_in_its_poses(tmp_path):
    poses = street.drive(2)
    (sample,) = drawn(own(as_class(tmp_path, poses * (2, 2, 2, 1)))[1], 2, 1)
    assert np.allclose(sample["poses"], poses[sample["frames"]], atol=1e-6)
