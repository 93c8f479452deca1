"""eval.py --benchmark, on tiny copies of the benchmarks."""

import csv
import json
import re
from contextlib import nullcontext
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
from evaluations import forbidden
from evaluations import run_benchmark as run_benchmark
from repetitions import one_of
from runs import ROOT, call, readme_commands, run_small

from common import config
from common.tools.results import read_protocols
from moge import eval
from moge.metrics import fov_x
from moge.readers import write_instance, write_segmentation
from moge.training import validation

COMMANDS = readme_commands(ROOT / "docs" / "benchmarks.md")
PROTOCOLS = read_protocols(eval.BENCHMARKS)
SMALL = ("--width", 12, "--height", 9)  # the exact alignments are slow on all 64 x 64 samples
CAMERA = np.array([[1, 0, 0.5], [0, 4 / 3, 0.5], [0, 0, 1]])


def write_walls(folder, count=1):
    """Images of a slanted wall, all of it one segment."""
    names = [f"scene/{number}" for number in range(count)]
    for name in names:
        (folder / name).mkdir(parents=True)
        depth = np.tile(np.linspace(2, 3, 12, dtype=np.float32), (9, 1))
        write_instance(folder / name, np.zeros((9, 12, 3), np.uint8), depth, CAMERA)
        ids = np.ones((9, 12), np.uint8)
        write_segmentation(folder / name / "segmentation.png", ids, {"wall": 1})
    (folder / ".index.txt").write_text("\n".join(names))


def predict_scaled(monkeypatch, factors: dict[str, float]) -> list[dict]:
    """The prediction is the ground truth times the factor of its set, and the field of view 2
    degrees too wide. Returns the list that the samples are put into.
    """
    samples = []
    read = validation.read_sample

    def read_sample(entry, image, rng):
        sample = read(entry, image, rng) | {"set": entry["name"]}
        samples.append(sample)
        return sample

    def predictor(model, **options):
        assert (options["resolution_level"], options["dtype"]) == (9, None)

        def predict(image, intrinsics):
            assert intrinsics is None
            (truth,) = [sample for sample in samples if sample["image"] is image]
            factor = factors.get(truth["set"], 1.0)
            camera = truth["intrinsics"].clone()
            camera[0, 0] = 0.5 / np.tan(np.radians(fov_x(camera) + 2) / 2)
            scaled = {f"{kind}_metric": factor * truth[kind] for kind in ("points", "depth")}
            return scaled | {"intrinsics": camera}

        return predict

    monkeypatch.setattr(validation, "read_sample", read_sample)
    monkeypatch.setattr(eval, "predictor", predictor)
    monkeypatch.setattr(validation, "check_set", forbidden)
    monkeypatch.setattr("moge.inference.network.load_model", mock.MagicMock())
    return samples


@pytest.fixture(scope="module")
def ten_sets(tmp_path_factory):
    root = tmp_path_factory.mktemp("eval")
    for name in PROTOCOLS["moge2"].sets:
        write_walls(root / name, count=2 if name == "KITTI" else 1)
    return root


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(PROTOCOLS, "moge2", "fov"))
def test_a_benchmark_averages_over_its_sets(name, ten_sets, run_benchmark, monkeypatch):
    """Depth is 30 % too large in KITTI and 10 % in HAMMER, and exact in the others."""
    samples = predict_scaled(monkeypatch, {"KITTI": 1.3, "HAMMER": 1.1})
    content, _ = run_benchmark(eval, name, ten_sets, *SMALL)
    sets = {"moge1": 8, "moge2": 10, "fov": 3}.get(name, 1)
    assert len({sample["set"] for sample in samples}) == sets
    assert sets > 1 or samples[0]["set"].lower() == name
    scores = list(content["results"].values())[-1]["small"]
    metric = {"kitti": 0.3, "hammer": 0.1, "moge1": 0.3 / 6, "moge2": (0.3 + 0.1) / 7}
    if name in ("gso", "sintel", "spring"):  # they have no unit
        assert "depth_metric.rel" not in scores
    else:
        assert scores["depth_metric.rel"] == pytest.approx(metric.get(name, 0), abs=1e-5)
    for kind in ("points_scale_invariant", "points_affine_invariant", "depth_scale_invariant"):
        assert scores[f"{kind}.rel"] < 1e-4 and scores[f"{kind}.delta1"] == 1
    compared = content["benchmark"]["scores"]["this run"]
    for entry in content["benchmark"]["published"].values():
        assert entry["scores"].keys() <= compared.keys()
    if name == "moge2":
        assert compared["depth_metric.delta1"] == pytest.approx(100 * 6 / 7)
    if name == "fov":
        assert list(compared.values()) == pytest.approx([2, 2, 2], abs=1e-3)
        assert all(sample["intrinsics"][0, 0] > 1 for sample in samples)  # cropped


def test_the_views_are_those_of_the_published_config(ten_sets):
    args = SimpleNamespace(**PROTOCOLS["moge2"].options, benchmark="moge2", data=ten_sets)
    args.segmentation = args.sharp = False
    sets = eval.open_benchmark(eval.Benchmark(eval.BENCHMARKS, args))
    published = config.read(ROOT / "moge/configs/eval.json")
    assert [entry["name"] for entry in sets] == list(published)
    for entry in sets:
        expected = validation.KEYS | published[entry["name"]]
        expected |= {"negative_depth_passes": True, "center_augmentation": 0}
        keys = validation.KEYS.keys() - {"name", "path"}
        assert all(entry[key] == expected[key] for key in keys)
    assert validation.read_sample(sets[3], "scene/0")["image"].shape == (480, 640, 3)


def test_the_first_command_of_the_manual(ten_sets, tmp_path):
    """With a real network."""
    paths = {"data/eval": ten_sets, "vitl-plain": "small", "scores.json": tmp_path / "scores.json"}
    screen = run_small(COMMANDS[0], SMALL, paths)
    assert re.search(r"^points_affine_invariant.rel +[\d.]+ +3.61 +3.65$", screen, re.M)
    assert len(COMMANDS) == 2  # the other renders mvdiff's benchmark


@pytest.mark.expensive
def test_missing_sets_and_images_are_counted(tmp_path, run_benchmark, monkeypatch):
    predict_scaled(monkeypatch, {})
    write_walls(tmp_path / "iBims-1", count=3)
    (tmp_path / "iBims-1/scene/2/segmentation.png").unlink()
    write_walls(tmp_path / "GSO", count=3)
    (tmp_path / "GSO/scene/1/depth.png").unlink()
    (tmp_path / "GSO/scene/2/image.jpg").write_bytes(b"cut")
    with pytest.raises(ValueError, match=r"GSO/scene/2/image\.jpg"):
        run_benchmark(eval, "moge1", tmp_path, *SMALL)
    content = json.loads((tmp_path / "scores.json").read_text())
    assert content["benchmark"]["deviations"][2:] == [
        "incomplete download: 2 of 8 data sets (no NYUv2, KITTI, ETH3D, Sintel, DDAD, DIODE)",
        "incomplete download: 2 of 100 images of iBims-1",
        "incomplete download: 2 of 3 images of GSO",
        "1 of 4 images could not be evaluated",
    ]
    _, screen = run_benchmark(eval, "ibims-1", tmp_path / "iBims-1", *SMALL)
    assert "iBims-1: 2 of 100 images" in screen and "--checkpoint vitl-plain" in screen
    with pytest.raises(FileNotFoundError, match=r"NYUv2/\.index\.txt not found"):
        run_benchmark(eval, "nyuv2", tmp_path)


UNFINISHED = "incomplete: the evaluation has not finished"


@pytest.mark.expensive
@pytest.mark.parametrize("stop", [KeyboardInterrupt, MemoryError, None])
def test_a_stopped_benchmark_keeps_its_rows_and_is_marked(stop, tmp_path, monkeypatch):
    for name in ("NYUv2", "KITTI"):
        write_walls(tmp_path / "data" / name)
    predict_scaled(monkeypatch, {})
    score = eval.score

    def stopping(methods, entry, *rest):
        if stop and entry["name"] == "KITTI":
            raise stop
        return score(methods, entry, *rest)

    monkeypatch.setattr(eval, "score", stopping)
    files = tmp_path / "scores.json", tmp_path / "scores.csv"
    words = ["--benchmark", "moge2", "--data", tmp_path / "data", "--checkpoint", "small"]
    with pytest.raises(stop) if stop else nullcontext():
        call(eval.main, *words, *SMALL, "--out", files[0], "--out", files[1])
    content = json.loads(files[0].read_text())
    table = list(csv.DictReader(files[1].read_text().splitlines()))
    for rows in (content["per_image"], table):
        assert [row["set"] for row in rows] == (["NYUv2"] if stop else ["NYUv2", "KITTI"])
    for marked in (content["benchmark"], *table):
        assert (UNFINISHED in marked["deviations"]) == bool(stop)
    assert bool(content["benchmark"]["scores"]) != bool(stop)


FLAT = """
import torch

class Baseline:
    def __call__(self, image, intrinsics):
        return {"depth_metric": torch.ones(9, 12) * 10}
"""


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["a_method_with_a_very_long_name", "small.py"])
def test_a_baseline_has_its_own_column(name, tmp_path, run_benchmark, monkeypatch):
    write_walls(tmp_path / "data/NYUv2")
    predict_scaled(monkeypatch, {})
    file = (tmp_path / name).with_suffix(".py")
    file.write_text(FLAT)
    content, screen = run_benchmark(eval, "moge2", tmp_path / "data", *SMALL, "--baseline", file)
    scores = {key: it["depth_metric.delta1"] for key, it in content["benchmark"]["scores"].items()}
    assert scores == {"this run": 100, f"--baseline {name}": 0}
    head = re.search(rf"(?m)^ +--baseline {name} +--checkpoint small ", screen)
    row = re.search(r"(?m)^depth_metric.delta1 +0 +100 ", screen)
    assert len(head[0]) == len(row[0])
