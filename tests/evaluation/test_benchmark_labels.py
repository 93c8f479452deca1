"""`eval.py --benchmark` labels partial and incomparable results, and says whose they are."""

import csv
import json
import re
from contextlib import nullcontext
from types import SimpleNamespace

import numpy as np
import pi3_downloads as world
import pytest
import test_benchmarks as tiny
from runs import call

from lbm import eval as lbm
from lbm.model import LBM
from moge import eval as moge
from pi3 import eval as pi3
from pi3 import protocol
from stereo import eval as stereo

evaluate, pairs = tiny.evaluate, tiny.pairs  # fixtures


class Stop(BaseException):
    """Ends a command once it has shown what a test needs."""


# ------------------------------------------------------------------------------ lbm


def test_the_prior_that_the_weights_store_is_off(tmp_path, evaluate, monkeypatch):
    def inference(model, frames, queries, spatial_penalty):
        assert spatial_penalty == np.inf  # None would take the stored one
        raise Stop

    tiny.write_tapvid(tmp_path / "tapvid_davis.pkl")
    monkeypatch.setattr(LBM, "inference", inference)
    with pytest.raises(Stop):
        evaluate(lbm, "davis", tmp_path)


@pytest.mark.parametrize("value, deviates", [("inf", False), (1000, True)])
def test_only_a_prior_is_a_deviation(value, deviates, tmp_path, evaluate, monkeypatch):
    tiny.write_tapvid(tmp_path / "tapvid_davis.pkl")
    monkeypatch.setattr(lbm, "tracker", lambda *_: lbm.baselines.still)
    _, screen = evaluate(lbm, "davis", tmp_path, "--spatial_penalty", value)
    assert ("NOT COMPARABLE: --spatial_penalty" in screen) == deviates


# ------------------------------------------------------------------------------ moge

UNFINISHED = "incomplete: the evaluation has not finished"
FLAT = """
import torch

class Baseline:
    def __call__(self, image, intrinsics):
        return {"depth_metric": torch.ones(9, 12) * 10}
"""


@pytest.mark.expensive
@pytest.mark.parametrize("stop", [KeyboardInterrupt, MemoryError, None])
def test_a_stopped_benchmark_keeps_its_rows_and_is_marked(stop, tmp_path, monkeypatch):
    for name in ("NYUv2", "KITTI"):
        tiny.write_moge(tmp_path / "data" / name)
    tiny.predict_scaled(monkeypatch, {})
    score = moge.score

    def stopping(methods, entry, *rest):
        if stop and entry["name"] == "KITTI":
            raise stop
        return score(methods, entry, *rest)

    monkeypatch.setattr(moge, "score", stopping)
    files = tmp_path / "scores.json", tmp_path / "scores.csv"
    words = ["--benchmark", "moge2", "--data", tmp_path / "data", "--checkpoint", "small"]
    with pytest.raises(stop) if stop else nullcontext():
        call(moge.main, *words, *tiny.SMALL, "--out", files[0], "--out", files[1])
    content = json.loads(files[0].read_text())
    table = list(csv.DictReader(files[1].read_text().splitlines()))
    for rows in (content["per_image"], table):
        assert [row["set"] for row in rows] == (["NYUv2"] if stop else ["NYUv2", "KITTI"])
    for marked in (content["benchmark"], *table):
        assert (UNFINISHED in marked["deviations"]) == bool(stop)
    assert bool(content["benchmark"]["scores"]) != bool(stop)


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["a_method_with_a_very_long_name", "small.py"])
def test_a_baseline_has_its_own_column(name, tmp_path, evaluate, monkeypatch):
    tiny.write_moge(tmp_path / "data/NYUv2")
    tiny.predict_scaled(monkeypatch, {})
    file = (tmp_path / name).with_suffix(".py")
    file.write_text(FLAT)
    content, screen = evaluate(moge, "moge2", tmp_path / "data", *tiny.SMALL, "--baseline", file)
    scores = {key: it["depth_metric.delta1"] for key, it in content["benchmark"]["scores"].items()}
    assert scores == {"this run": 100, f"--baseline {name}": 0}
    head = re.search(rf"(?m)^ +--baseline {name} +--checkpoint small ", screen)
    row = re.search(r"(?m)^depth_metric.delta1 +0 +100 ", screen)
    assert len(head[0]) == len(row[0])


# ------------------------------------------------------------------------------ stereo


@pytest.mark.parametrize("lacking", [0, 1, 2])
@pytest.mark.parametrize("name, masks", [("kitti12", "disp_noc"), ("kitti15", "disp_noc_0")])
def test_kitti_needs_all_masks_for_its_second_column(
    name, masks, lacking, pairs, evaluate, monkeypatch
):
    tiny.predict_constant(monkeypatch)
    for path in sorted((pairs / "kitti/training" / masks).iterdir())[:lacking]:
        path.unlink()
    content, screen = evaluate(stereo, name, pairs / "kitti")
    assert len(content["benchmark"]["scores"]) == (1 if lacking else 2)
    assert ("this run, mask noc" in screen) == (not lacking)
    assert (f"masks are missing for {lacking} pair" in screen) == bool(lacking)


def test_middlebury_is_not_raft_stereos(pairs, evaluate, monkeypatch):
    tiny.predict_constant(monkeypatch)
    _, screen = evaluate(stereo, "middlebury", pairs / "middlebury")
    assert "RAFT-Stereo's evaluation takes only 10" in screen


# ------------------------------------------------------------------------------ pi3


def write_scene(folder, frames, lost=()):
    for n in frames:
        pose = np.full((4, 4), -np.inf) if n in lost else world.pose(n)
        world.put(folder / f"color/{n}.jpg", world.image(0))
        world.put(folder / f"pose/{n}.txt", world.words(pose))


@pytest.fixture
def scene(tmp_path):
    """The place of the second scene of ScanNet. The first has just the frames that are scored."""
    write_scene(tmp_path / "data/scene0707_00", range(0, 270, 3))
    return tmp_path / "data/scene0708_00"


@pytest.fixture
def choose(scene, evaluate, monkeypatch):
    """A function that returns the frames, deviations and notes, as if ScanNet had two scenes."""
    choose_frames = protocol.choose_frames

    def stopping(benchmark, reader):
        monkeypatch.setitem(benchmark.protocol, "count", 2)
        frames = list(choose_frames(benchmark, reader).values())
        notes = " ".join(benchmark.notes)
        raise Stop(SimpleNamespace(frames=frames, deviations=benchmark.deviations, notes=notes))

    def choose() -> SimpleNamespace:
        with pytest.raises(Stop) as stop:
            evaluate(pi3, "scannet", scene.parent)
        return stop.value.args[0]

    monkeypatch.setattr(protocol, "choose_frames", stopping)
    return choose


@pytest.mark.parametrize("lost, scored", [([], 2), ([1], 2), ([3], 1), (range(270), 1)])
def test_a_complete_scannet_is_comparable_despite_lost_poses(lost, scored, scene, choose):
    write_scene(scene, range(270), lost)
    result = choose()
    assert result.frames == scored * [list(range(0, 270, 3))] and not result.deviations
    assert ("(official rule): scene0708_00" in result.notes) == (scored == 1)
    assert "export is complete" not in result.notes


@pytest.mark.parametrize("lacking", ["nine in ten", "pose/3.txt", "color/3.jpg", "pose", "color"])
def test_a_partial_scannet_is_not_comparable(lacking, scene, choose):
    write_scene(scene, range(0, 270, 10 if lacking == "nine in ten" else 1))
    for path in [*scene.glob(lacking), *scene.glob(f"{lacking}/*")]:
        if path.is_file():
            path.unlink()
    result = choose()
    assert result.deviations == ["incomplete download: 1 of 2 sequences"]
    assert len(result.frames) == 1 and "official rule" not in result.notes


def test_a_scene_that_ends_early_is_named(scene, choose):
    write_scene(scene, range(100))
    assert "scene0708_00, have under 90 frames" in choose().notes
