"""Functions of f27ce82 and before that scripts call, and input that they took."""

import json
import math
import shutil
import signal
from importlib import import_module

import cv2
import numpy as np
import pytest
import torch
from runs import ROOT
from torch import nn

from common import config
from common.log import Logger
from common.state import StepGuard
from lbm import metrics as tracking
from lbm import readers
from lbm.dataset import KubricDataset
from lbm.model import LBM
from moge import metrics as geometry
from moge.baselines import constant_plane
from moge.nets.alignment import align_scale_shift
from moge.nets.geometry import depth_to_points
from mvdiff.dataset import NoiseDataset
from mvdiff.formats.cache import hash_weights
from mvdiff.weights import load_frozen, weights_folders
from pi3.metrics import adam_scale_shift
from pi3.tools import shots
from stereo import metrics as disparities

DATA = ROOT / "tests" / "released" / "data"


@pytest.mark.parametrize(
    "points",
    [
        [[0, 20, 10]],
        [(0, 20, 10)],
        np.array([[0, 20, 10]], np.int64),
        np.array([[0, 20, 10]], np.int32),
        torch.tensor([[0, 20, 10]]),
        [[0, -0.3, 10]],
    ],
)
def test_the_tracker_takes_lists_and_integers(points):
    model = LBM(input_size=(32, 32), embed_dim=16, num_layers=2, top_k_regions=2).eval()
    frames = np.random.default_rng(0).integers(0, 256, (2, 32, 48, 3), np.uint8)
    tracks = model.infer(frames, points)["tracks"]
    floats = np.asarray(points, np.float32)
    np.testing.assert_array_equal(tracks, model.infer(frames, floats)["tracks"])
    np.testing.assert_allclose(tracks[0], floats[:, 1:])


def test_sums_over_videos():
    good = dict.fromkeys(tracking.AVERAGED, 0.5) | {"error": 3.0, "points": 4.0}
    hidden = dict.fromkeys(tracking.AVERAGED, math.nan) | {"oa": 1.0, "aj": 0.0, "points": 0.0}
    sums = tracking.new_sums()
    assert math.isnan(tracking.summary(sums)["aj"])
    for video in (good, hidden):
        tracking.add_video(sums, video)
    assert sums.keys() == tracking.new_sums().keys()
    expected = dict.fromkeys(tracking.REPORTED, 50.0)
    expected |= {"oa": 75.0, "error": 3.0, "videos": 2, "skipped": 1}
    assert tracking.summary(sums) == tracking.summary(sums=sums) == expected
    assert tracking.summary([good, hidden])["oa"] == 0.75


def test_sums_over_disparity_maps():
    truth = torch.full((1, 3), 10.0)
    everywhere = truth > 0
    one_pixel = torch.tensor([[True, False, False]])
    assert disparities.pixel_means(truth + 4, truth, one_pixel)["rmse"] == 16
    sums = disparities.new_sums()
    disparities.add_image(sums, truth + 4, truth, one_pixel)
    disparities.add_image(sums, truth, truth, everywhere)
    disparities.add_image(sums, truth, truth, ~everywhere)
    means = disparities.summary(sums)
    assert means == disparities.summary(sums=sums)
    assert (means["images"], means["pixels"]) == (2, 4)
    assert [means["per_image"][name] for name in ("epe", "rmse", "bp3")] == [2, 2, 50]
    assert [means["per_pixel"][name] for name in ("epe", "rmse", "bp3")] == [1, 2, 25]


@pytest.mark.parametrize(("trunc", "best"), [(None, 2.0), (1.0, 2.2)])
@pytest.mark.parametrize("value", [1.0, 1 / 3, 0.0])
def test_a_constant_is_aligned_to_the_weighted_median(value, trunc, best):
    """As the constant plane among moge's baselines is."""
    truth = torch.tensor([30.0, 2.0, 1.0, 2.5, 3.0, 2.2, 50.0])
    weight = 1 / truth
    points = torch.full((1, 7, 1), value)
    scale, shift = align_scale_shift(points, truth.view(1, 7, 1), weight[None], trunc)
    assert (scale * value + shift).item() == pytest.approx(best)


def test_alignments_and_errors_of_moge():
    depth = torch.linspace(1, 4, 48).view(6, 8)
    plane = constant_plane(np.zeros((6, 8, 3), np.uint8), None)
    points = depth_to_points(depth, plane["intrinsics"])
    gt = {"depth": depth, "points": points, "depth_mask": depth > 0, "is_metric": False}
    pred = {"depth_affine_invariant": 3 * depth + 1, "points_scale_invariant": points / 2}
    samples = torch.arange(48)
    aligned = geometry.align_depths(pred, gt, samples)
    torch.testing.assert_close(aligned, {"depth_affine_invariant": depth})
    aligned = geometry.align_points(pred, gt, samples)
    expected = {"points_scale_invariant": points, "points_affine_invariant": points}
    torch.testing.assert_close(aligned, expected)
    for errors, truth in ((geometry.depth_errors, depth), (geometry.point_errors, points)):
        assert errors(1.2 * truth, truth) == pytest.approx({"rel": 0.2, "delta1": 1}, abs=1e-5)
        assert errors(-truth, truth) == pytest.approx({"rel": 2, "delta1": 0}, abs=1e-5)
    # A shift adds nothing to a constant
    aligned = geometry.align_depths(plane, gt, samples)
    torch.testing.assert_close(aligned["depth_affine_invariant"], aligned["depth_scale_invariant"])


@pytest.mark.expensive
def test_adam_finds_scale_and_shift():
    pred = torch.linspace(1, 5, 50)
    assert adam_scale_shift(pred, 2 * pred + 1, 0.01) == pytest.approx((2, 1), abs=0.05)


def test_queries_of_tapvid():
    points = np.arange(24, dtype=np.float32).reshape(3, 4, 2)
    occluded = np.array([[1, 0, 0, 0], [1, 1, 1, 1], [0, 0, 0, 1]], bool)
    ids, queries = readers.sample_first(points, occluded)
    assert ids.tolist() == [0, 2] and queries.tolist() == [[1, 3, 2], [0, 17, 16]]
    ids, queries = readers.sample_strided(points, occluded, stride=2)
    assert ids.tolist() == [2, 0, 2] and queries.tolist() == [[0, 17, 16], [2, 5, 4], [2, 21, 20]]
    video = readers.resize_video(np.full((2, 8, 8, 3), 7, np.uint8))
    assert video.shape == (2, 256, 256, 3) and (video == 7).all()


def test_depth_of_kubric(tmp_path):
    cv2.imwrite(str(tmp_path / "0.png"), np.array([[0, 13107, 65535]], np.uint16))
    assert readers.load_depth(tmp_path / "0.png", (1.0, 11.0)).tolist() == [[1, 3, 11]]


@pytest.mark.expensive
def test_clips_are_checked_on_request():
    dataset = KubricDataset(DATA / "lbm" / "movi_f", frames=2)
    checked = KubricDataset(DATA / "lbm" / "movi_f", frames=2, check=True)
    assert str(checked) == f"{dataset}{dataset.check()}" != str(dataset)


def test_objects_of_noise():
    dataset = NoiseDataset(seed=0, num_views=4, resolution=16, clip_size=8)
    sample = dataset.read(5)
    assert len(dataset) == 300 and (sample["background"] == 1).all()
    assert sample["rgba"].shape == (2, 4, 16, 16, 4) and sample["clip"].shape == (3, 8, 8)
    assert (sample["rgba"] == dataset.read(5)["rgba"]).all()
    assert (sample["rgba"] != dataset.read(6)["rgba"]).any()


def test_the_key_of_a_cache_ignores_the_order_of_modules():
    first, second = nn.Linear(2, 2), nn.Linear(2, 2)
    key = hash_weights(nn.ModuleDict([("a", first), ("b", second)]))
    assert key == hash_weights(nn.ModuleDict([("b", second), ("a", first)]))
    assert key != hash_weights(nn.ModuleDict([("a", second), ("b", first)]))


def test_helpers_for_captures():
    path = DATA / "pi3" / "scene0000_00" / "color" / "0.jpg"
    image = shots.read_photo(path, (640, 480))
    assert image.shape == (60, 80, 3) and (image == shots.read_photo(path)).all()
    small, K = shots.shrink(image, shots.pinhole(40, 40, 39.5, 29.5), 40)
    assert small.shape == (30, 40, 3)
    np.testing.assert_array_equal(K, shots.pinhole(20, 20, 19.5, 14.5))
    depth = shots.fit_depth(np.ones((3, 4), np.uint16), small.shape)
    assert depth.shape == (30, 40) and depth.dtype == np.float32
    pose = shots.make_pose(shots.rotation(0, 0, 0, 1), [1, 2, 3])  # half a turn about z
    np.testing.assert_allclose(pose @ [1, 0, 0, 1], [0, 2, 3, 1], atol=1e-12)

    def read(size):
        return shots.Shot("0", shots.read_photo(path, size), depth, K, pose)

    wrong, right = shots.each(read, [(50, 50), (80, 60)])
    assert "its camera is for 50x50" in str(wrong) and right.name == "0"


def test_json_configs_are_read_as_json(tmp_path):
    path = tmp_path / "config.json"
    values = {"clip": math.inf, "low": -math.inf, "name": "run \U0001f600", "path": "a\\b/c"}
    path.write_text(json.dumps(values | {"unknown": math.nan}, indent="\t")[:-2] + ", // end\n}")
    tree = config.read(path)
    assert math.isnan(tree.pop("unknown")) and tree == values
    path.write_text("{lr: 1e-4, 'name': a}")  # as 776e621 took it
    assert config.read(path) == {"lr": 1e-4, "name": "a"}
    path.write_text('{"lr": 1, "lr": 2}')
    with pytest.raises(ValueError, match=r"config\.json: the key 'lr' appears twice"):
        config.read(path)


@pytest.mark.parametrize("fused", [False, True])
def test_the_guard_makes_the_step(fused, monkeypatch):
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    model = nn.Linear(1, 1, bias=False)
    nn.init.ones_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), 0.25, momentum=0.5, fused=fused)
    guard = StepGuard(model, say=lambda line: None)
    weights = []
    for loss in (math.nan, 1.0, math.inf, 1.0):
        model.weight.grad = torch.ones(1, 1)
        guard.step(optimizer, torch.tensor(loss), torch.tensor(1.0), "a step")
        guard.read_last()
        weights.append(model.weight.item())
    assert weights == [1, 0.75, 0.75, 0.375] and guard.skipped == 2


@pytest.mark.parametrize(
    ("system", "nothing"),
    [("lbm", None), ("stereo", []), ("moge", []), ("pi3", {}), ("mvdiff", None)],
)
def test_replay_and_reference_set(system, nothing, tmp_path):
    """With the arguments and results of f27ce82. The trainings' tests mix samples in."""
    module = import_module(f"{system}.dataset")
    reference_set = import_module(
        "moge.eval" if system == "moge" else module.__name__
    ).reference_set
    words = ["--config", f"{system}/configs/tiny.yaml", "val.keep=off"]
    cfg = import_module(f"{system}.train").parse(words)
    log = Logger(tmp_path)
    dataset = NoiseDataset(0, 4, 16, 8)
    pairs = [1] if system == "stereo" else []
    assert module.with_replay(dataset, cfg, *pairs, log) == dataset.read
    frozen = [load_frozen(weights_folders(cfg))] if system == "mvdiff" else []
    assert reference_set(cfg, *frozen, log) == nothing
    cfg.val.keep = str(shutil.copytree(DATA / system, tmp_path / "set"))
    (tmp_path / "set" / ".val.txt").unlink(missing_ok=True)  # moge's is empty
    assert len(reference_set(cfg, *frozen, log)) > 0
