"""eval.py: which images it scores, its options, and what it writes."""

import json
import re
import shutil
import threading
from argparse import Namespace
from functools import partial
from pathlib import Path
from unittest import mock

import cv2
import invariances
import numpy as np
import pytest
import torch
from evaluations import CAMERAS, UNITS, ripple
from evaluations import run_eval as run_eval
from invariances import CHANGES, Change
from moge_files import METRES, NORMALISED, PICTURE, frames, room
from moge_runs import images as images
from runs import ROOT, call, run, script

from common import config
from common.options import keep_as_written
from moge import agreement, eval, readers
from moge.dataset import MoGeDataset, section_of
from moge.inference.results import write_geometry
from moge.nets.geometry import depth_to_points, smooth_normals
from moge.options import SCHEMA, parse
from moge.readers import read_instance, write_depth, write_instance
from moge.tools import _lists
from moge.tools import data as tools
from moge.training.validation import open_held_out, predictor
from moge.weights import load_model


def test_eval_prints_the_check_only_if_it_warns(tmp_path, monkeypatch, capsys):
    readers.write_instance(tmp_path / "a", PICTURE, np.full_like(METRES, 3), NORMALISED)
    tools.write_index(tmp_path)
    monkeypatch.setattr(agreement, "figures_of", lambda findings: "figures of WARNING_signs")
    eval.open_set({"path": str(tmp_path)}, "go on")
    assert capsys.readouterr().out == ""
    eval.open_set({"path": str(tmp_path), "depth_unit": 1000}, "go on")
    assert "depth_unit may be wrong" in capsys.readouterr().out


def scored(root: Path, *words) -> list[str]:
    out = root.with_name("scores.json")
    call(eval.main, "--checkpoint", "small", "--data", root, "--no_check", "--out", out, *words)
    return [row["image"] for row in json.loads(out.read_text())["per_image"]]


def test_eval_scores_the_held_out_part_and_says_what_it_scored(tmp_path):
    source, root = frames(tmp_path / "room", "ab"), tmp_path / "set"
    tools.convert(source, root)
    assert scored(root) == ["room/a", "room/b"]
    tools.convert(source, root, val=1)
    assert scored(root, "--split", ".train.txt") == ["room/a"]
    assert scored(root) == ["room/b"]
    content = json.loads((tmp_path / "scores.json").read_text())
    assert (content["data"], content["splits"]) == (str(root), {"set": ".val.txt"})


def test_eval_fails_for_a_damaged_file_but_not_for_an_image_without_depth(tmp_path):
    root = tmp_path / "set"
    for name, depth in (("a", METRES), ("b", 0 * METRES)):
        readers.write_instance(root / name, PICTURE, depth, NORMALISED)
    tools.write_index(root)
    assert scored(root) == ["a", "b"]
    (root / "b/depth.png").write_bytes(b"cut")
    with pytest.raises(ValueError, match=r"b/depth\.png"):
        scored(root)


def trained_on(root: Path, **entry) -> set[str]:
    section = section_of(root) | {"datasets": [{"path": str(root), "label_type": "sfm"} | entry]}
    return {name.decode() for name in MoGeDataset(section).sources[0].names}


def test_lists_that_name_held_out_folders_do_not_train_on_them(tmp_path):
    root, names = tmp_path / "set", ["day/test/a", "day/train/a", "day/val/a", "night/test/a"]
    for name in names:
        readers.write_instance(root / name, PICTURE, METRES, NORMALISED)
    for index in (".index.txt", ".train.txt", ".all.txt"):
        _lists.write_lines(root / index, names)
    assert trained_on(root) == trained_on(root, index=".train.txt") == set(names[1::2])
    assert trained_on(root, index=".all.txt") == set(names)
    cfg = parse(["--config", "moge/configs/own.yaml", "--data", str(root)])
    (entry,) = open_held_out(cfg, check=False)
    assert [name for _, name in entry["images"]] == scored(root) == ["day/val/a"]


def test_only_the_name_and_size_of_a_benchmark_select_its_protocol(tmp_path):
    root = tmp_path / "KITTI"
    tools.convert(room(tmp_path / "room"), root)
    size = {"width": 750, "height": 375}
    for keys in ({}, size, {"name": "KITTI"}, {"name": "KITTI"} | size):
        entry = eval.open_set({"path": str(root)} | keys, published=False)
        assert entry["published"] == (len(keys) == 3)


@pytest.mark.expensive
def test_two_ranks_share_the_images(images, tmp_path):
    words = f"""--data {images} --split .val.txt --width 56 --height 42 --baselines
        --out {tmp_path}/scores.json --pictures {tmp_path}/pictures"""
    output = run("moge/eval.py", "--checkpoint", "small", *words.split(), ranks=2)
    assert "constant plane" in output and output.count("point Rel (%)") == 1
    content = json.loads((tmp_path / "scores.json").read_text())
    assert len(content["per_image"]) == 2 * 3 and "64 x 64" in content["protocol"]
    mine = content["results"][images.name]["small"]
    assert mine["fov_x.mae"] > 0
    assert mine["points_affine_invariant.rel"] <= mine["points_scale_invariant.rel"] + 0.05
    written = sorted(path.suffix or path.name for path in (tmp_path / "pictures").iterdir())
    assert written == [".jpg", ".jpg", ".written"]


@pytest.mark.expensive
def test_several_sets_with_the_true_camera_and_a_users_baseline(images, tmp_path, capsys):
    poor = tmp_path / "poor"
    shutil.copytree(images, poor)
    write_depth(poor / "val/0000/depth.png", np.full((64, 80), np.nan, np.float32))
    (poor / "val/0001/image.jpg").write_bytes(b"no image")
    (poor / ".val.txt").write_text("val/0000\nval/0001\ntrain/0000\n")
    size = {"width": 56, "height": 42}
    sets = {
        "val": {"path": str(poor), "split": ".val.txt", **size, "include_normal": True},
        "train": {"path": str(images), **size},
    }
    (tmp_path / "sets.json").write_text("# mine\n" + json.dumps(sets))
    (tmp_path / "flat.py").write_text(
        "import torch\n"
        "class Baseline:\n"
        "    def __call__(self, image, intrinsics):\n"
        "        assert intrinsics is not None\n"
        "        return {'depth_scale_invariant': torch.ones(image.shape[:2])}\n"
    )
    words = f"""--config {tmp_path}/sets.json --baseline {tmp_path}/flat.py --limit 3 --oracle
        --checkpoint small --fov_augmentation 3 --dump_pred --dump_gt --out {tmp_path}/both.json"""
    with pytest.raises(ValueError, match=r"val/0001/image\.jpg"):
        call(eval.main, *words.split())
    assert "skipped 2 images" in capsys.readouterr().out
    content = json.loads((tmp_path / "both.json").read_text())
    left_out = {row["image"] for row in content["per_image"] if "left_out" in row}
    assert left_out == {"val/0000", "val/0001"}
    results = content["results"]
    assert results["train"]["small"]["fov_x.mae"] < 1e-3
    rel = {name: results[name]["flat"]["depth_scale_invariant.rel"] for name in results}
    assert rel["mean"] == pytest.approx((rel["val"] + rel["train"]) / 2)
    pred = np.load(tmp_path / "both/val/train/0000/flat.npz")
    assert pred["depth_scale_invariant"].shape == (42, 56)
    assert np.load(tmp_path / "both/val/train/0000/gt.npz")["points"].shape == (42, 56, 3)


def test_an_evaluation_that_breaks_off_leaves_its_results(images, tmp_path, monkeypatch):
    root = tmp_path / "set"
    root.mkdir()
    (root / ".index.txt").write_text("val/0000\n" * 101)

    def score(methods, entry, *rest):
        if len(entry["images"]) < 100:
            raise OSError("no more")
        return [{"set": "set", "image": "i", "method": "constant plane", "depth.rel": 0.5}]

    monkeypatch.setattr(eval, "score", score)
    words = ["--checkpoint", "small", "--data", root, "--baselines"]
    with pytest.raises(OSError, match="no more"):
        call(eval.main, *words, "--out", tmp_path / "scores.json")
    results = json.loads((tmp_path / "scores.json").read_text())["results"]
    assert results == {"set": {"constant plane": {"depth.rel": 0.5}}}


def test_the_scores_are_rewritten_at_most_20_times(tmp_path, monkeypatch):
    (tmp_path / ".index.txt").write_text("".join(f"{n}\n" for n in range(4000)))
    row = {"set": "set", "image": "0", "method": "small", "depth.rel": 0.5}
    monkeypatch.setattr(eval, "score", lambda *_: [row])
    monkeypatch.setattr(eval, "save", saves := mock.Mock(wraps=eval.save))
    assert call(eval.main, "--data", tmp_path, "--checkpoint", "small", "--no_check") == 0
    assert saves.call_count == 20


def test_a_method_may_refill_its_result_while_that_is_written(images):
    depth = torch.zeros(9, 12)
    has_refilled = threading.Event()
    written = {}

    def method(image, intrinsics):
        depth.add_(1)
        if depth.max() == 2:
            has_refilled.set()
        return {"depth_scale_invariant": depth}

    def write(about, sample, predictions):
        assert has_refilled.wait(60), "the next image waits for the writer"
        written[about["image"]] = predictions["mine"]["depth_scale_invariant"].max().item()

    entry = eval.open_set({"path": str(images), "width": 12, "height": 9})
    entry["images"] = entry["images"][:2]
    rows = eval.score({"mine": method}, entry, torch.device("cpu"), write=write)
    assert [written[row["image"]] for row in rows] == [1, 2]


def test_the_true_camera_may_be_narrow():
    narrow = torch.tensor([[30, 0, 0.5], [0, 45, 0.5], [0, 0, 1]])  # 1.9 degrees
    out = predictor(load_model("small"))(np.zeros((28, 42, 3), np.uint8), narrow)
    torch.testing.assert_close(out["intrinsics"], narrow)


def test_names_in_a_file_of_sets_stay_as_written(tmp_path):
    (tmp_path / "sets.yaml").write_text("2024_01: {path: 2024_02}")
    words = ["--checkpoint", "small", "--config", "sets.yaml"]
    assert "2024_02" in script(ROOT / "moge/eval.py", *words, code=2, cwd=tmp_path)
    as_written = partial(keep_as_written, schema=SCHEMA, option_of=str)
    assert list(config.read(tmp_path / "sets.yaml", as_written)) == ["2024_01"]


# --------------------------------------------------------------- the truth in place of the network


def normalised(frame):
    """Intrinsics as moge has them."""
    K = frame.K * [[1, 0, 1], [1, 1, 1], [1, 1, 1]] + [[0, 0, 0.5], [0, 0, 0.5], [0, 0, 0]]
    return np.float32(K / np.array([*frame.depth.shape[::-1], 1])[:, None])


@pytest.fixture
def score(run_eval, tmp_path, monkeypatch):
    """The method knows the depth of the image that infer.py would give it, and of no other."""

    def run(change, *options, depth=None, factor=1.0):
        frame = invariances.view(change, 0.0)
        depth = frame.depth if depth is None else depth
        root = tmp_path / str(hash(change))
        write_instance(root / "room", frame.image, depth, normalised(frame))
        (root / ".index.txt").write_text("room\n")

        def method(image, intrinsics):
            if "--width" not in options:
                assert np.abs(image - frame.image.astype(float)).mean() < 3
            K = torch.from_numpy(normalised(frame))
            found = cv2.resize(np.nan_to_num(depth, nan=1.0) * factor, image.shape[1::-1])
            found = torch.from_numpy(found)
            points = depth_to_points(found, K)
            coarse = np.floor_divide(found.shape, 4).tolist()
            (normal,) = smooth_normals(points[None] / found.mean(), coarse)
            return {
                "depth_metric": found,
                "points_metric": points,
                "normal": normal,
                "intrinsics": K,
            }

        monkeypatch.setattr(eval, "predictor", lambda *_, **__: method)
        content, screen = run_eval(eval, root, "--sharp", "--depth_unit", 1, *options)
        scores = content["results"][root.name]["small"]
        del scores["seconds"]
        return scores, screen

    return run


@pytest.mark.expensive
@pytest.mark.parametrize("name", [*CAMERAS, "wide", "skew"])
def test_the_truth_scores_perfectly(name, score):
    scores, screen = score(CHANGES[name])
    assert {"depth_metric.rel", "normal.mae", "boundary.radius1_f1"} <= scores.keys()
    for key, value in scores.items():
        best = float(key.endswith(("delta1", "f1")))
        assert abs(value - best) < (0.1 if key == "normal.mae" else 1e-3), key
    assert "labels are ignored" not in screen


@pytest.mark.expensive
@pytest.mark.parametrize("unit", UNITS)
def test_a_mistake_scores_alike_in_any_unit(unit, score):
    factor = ripple((192, 256))
    usual, _ = score(Change(), factor=factor)
    found, _ = score(Change(), "--depth_unit", unit, factor=unit * factor)
    assert usual["depth_scale_invariant.rel"] > 0.05
    assert found == pytest.approx(usual, rel=5e-3, abs=1e-5)


@pytest.mark.expensive
def test_scores_that_the_data_does_not_define_are_left_out(score):
    depth = np.full((192, 256), np.nan, np.float32)
    depth[::3, ::3] = 2.0
    scores, screen = score(Change(), "--baselines", depth=depth)
    assert not [key for key in scores if key.startswith(("normal", "boundary"))]
    assert "normal.mae is not available for 1 of 1 images" in screen
    assert "boundary.radius1_f1 is not available for 1 of 1 images" in screen


@pytest.mark.expensive
def test_low_edges_score_perfectly_unless_published(score, tmp_path):
    depth = np.full((192, 256), 2.0, np.float32)
    depth[:, 100:] = 2.2
    assert score(Change(), depth=depth)[0]["boundary.radius1_f1"] == pytest.approx(1)
    entry = eval.open_set({"path": str(tmp_path / str(hash(Change()))), "has_sharp_boundary": 1})
    method = lambda *_: {"depth_scale_invariant": torch.from_numpy(depth)}
    (row,) = eval.score({"truth": method}, entry, torch.device("cpu"))
    assert row["boundary.radius1_f1"] < 0.2


@pytest.mark.expensive
def test_ignored_labels_are_counted(score):
    """The square view lacks a quarter of the image."""
    _, screen = score(Change(), "--width", 96, "--height", 96)
    share = re.search(r"([\d.]+) % of the labels are ignored", screen)
    assert float(share[1]) == pytest.approx(25, abs=1)
    with pytest.raises(ValueError, match="readable depth"):
        score(Change(), depth=np.full((192, 256), np.nan, np.float32))


@pytest.mark.parametrize("name", [*CAMERAS, "wide", "far_pixel"])
def test_stored_depth_and_intrinsics_give_the_points(name, tmp_path):
    frame = invariances.view(CHANGES.get(name, Change()), 0.0)
    depth = frame.depth.copy()
    depth[0, 0] *= 1e6 if name == "far_pixel" else 1
    points = invariances.unproject(depth, frame.K).astype(np.float32)
    mask = np.ones(depth.shape, bool)
    out = {"depth": depth, "points": points, "mask": mask, "intrinsics": normalised(frame)}
    out["normal"] = np.zeros_like(points)
    args = Namespace(maps=True, ply=False, glb=False)
    line = write_geometry(tmp_path, frame.image, out, mask, args, "")
    assert "WARNING" not in line
    stored = read_instance(tmp_path)
    for found in (np.load(tmp_path / "depth.npy"), stored["depth"]):
        again = depth_to_points(torch.from_numpy(found), torch.from_numpy(stored["intrinsics"]))
        error = np.linalg.norm(again.numpy() - np.load(tmp_path / "points.npy"), axis=-1)
        assert (error / depth).max() < 1e-3
