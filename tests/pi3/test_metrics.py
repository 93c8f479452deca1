"""pi3/metrics.py and baselines.py on known values, and how the scores of scenes are pooled."""

import json
import math

import invariances
import numpy as np
import pytest
import torch
from evaluations import UNITS
from invariances import Change
from pi3_runs import fit
from pi3_scenes import write_folder
from runs import script
from scipy.spatial.transform import Rotation

from pi3 import baselines, metrics
from pi3.training.validation import point_pairs, sample_scores, summary
from synth import pi3 as pi3_scenes
from synth.scene import render


def random_poses(count: int) -> np.ndarray:
    rng = np.random.default_rng(0)
    poses = np.tile(np.eye(4), (count, 1, 1))
    poses[:, :3, :3] = Rotation.from_rotvec(0.5 * rng.standard_normal((count, 3))).as_matrix()
    poses[:, :3, 3] = rng.standard_normal((count, 3))
    return poses


def test_relative_pose_metrics():
    truth = np.linalg.inv(random_poses(6))
    rotation, translation = metrics.relative_pose_errors(truth, truth)
    assert len(rotation) == 15 and rotation.max() < 1e-4 and translation.max() < 1e-4
    assert set(metrics.pose_accuracy(rotation, translation).values()) == {100}
    turned = truth.copy()
    turned[3, :3] = Rotation.from_euler("x", 10, degrees=True).as_matrix() @ truth[3, :3]
    rotation, _ = metrics.relative_pose_errors(turned, truth)
    assert (rotation > 1).sum() == 5 and rotation.max() == pytest.approx(10, abs=1e-4)
    accuracy = metrics.pose_accuracy(rotation, np.zeros(15), (5, 15))
    assert accuracy["rra@5"] == pytest.approx(100 * 10 / 15) and accuracy["rra@15"] == 100


@pytest.mark.expensive
def test_sift_finds_the_camera_before_a_textured_scene():
    scene, cameras = pi3_scenes.sequence(0, 0, 4, size=(240, 320))
    views = [render(scene, camera) for camera in cameras[:3]]
    K = views[0]["K"] - [[0, 0, 0.5], [0, 0, 0.5], [0, 0, 0]]
    found = baselines.essential_motions([(view["rgb"], K) for view in views])
    truth = metrics.motions(np.linalg.inv(np.stack([view["cam_to_world"] for view in views])))
    rotation, translation = metrics.motion_errors(found, truth)
    assert rotation.max() < 3 and translation.max() < 10
    plain = np.full((40, 50, 3), 90, np.uint8)  # nothing to find
    assert (baselines.essential_motions([(plain, K)] * 2) == np.eye(4)).all()


def test_sift_finds_places_within_a_twentieth_of_a_pixel():
    """Blobs at known places; the first pixel's centre is (0, 0)."""
    centres = np.array([[30.0, 40.0], [71.3, 38.6], [50.5, 81.25]])
    y, x = np.mgrid[:120, :110]
    image = np.zeros((120, 110))
    for u, v in centres:
        image += 200 * np.exp(-((x - u) ** 2 + (y - v) ** 2) / (2 * 4.0**2))
    places, _ = baselines.sift(np.repeat(image[..., None], 3, -1).round().astype(np.uint8))
    distance = np.linalg.norm(places[:, None] - centres, axis=-1).min(0)
    assert distance.max() < 0.05, distance


def test_trajectory_errors_do_not_see_a_similarity():
    poses = random_poses(12)
    R = Rotation.from_rotvec([0.3, -0.2, 0.5]).as_matrix()
    moved = metrics.align_poses(poses, 3.0, R, np.array([1, 2, 3]))
    assert max(metrics.trajectory_errors(moved, poses).values()) < 1e-5
    moved[:, 0, 3] += 0.3 * np.random.default_rng(0).standard_normal(12)
    assert metrics.trajectory_errors(moved, poses)["ate"] > 0.02
    with pytest.raises(ValueError, match="needs 3 or more"):
        metrics.umeyama(np.zeros((2, 3)), np.zeros((2, 3)))
    with pytest.raises(ValueError, match="coincide"):
        metrics.umeyama(np.zeros((5, 3)), np.random.default_rng(0).random((5, 3)))


def test_reconstruction_of_a_moved_surface_is_perfect():
    rng = np.random.default_rng(0)
    x, y = rng.uniform(-1, 1, (2, 1500))
    surface = np.stack([x, y, 0.4 * np.sin(2 * x) * y], 1)
    R = Rotation.from_rotvec([0.4, 0.1, -0.3]).as_matrix()
    moved = 0.5 * surface @ R.T + [3, 0, 1]
    got = metrics.evaluate_reconstruction(moved, surface)
    assert got["acc"] < 1e-6 and got["comp"] < 1e-6 and got["nc"] > 0.999
    assert metrics.point_error(moved, surface) < 1e-6
    noisy = surface + 0.05 * rng.standard_normal(surface.shape)
    got = metrics.evaluate_reconstruction(noisy, surface)
    assert got["acc"] > 0.02 and got["nc"] < 0.99
    nothing = metrics.point_error(1e-9 * rng.standard_normal(surface.shape), surface)
    assert nothing == pytest.approx(1, abs=0.05)
    assert math.isnan(metrics.point_error(surface[:2], surface[:2]))


def test_a_sample_of_points_is_scored_against_the_whole_clouds():
    rng = np.random.default_rng(0)
    x, y = rng.uniform(-1, 1, (2, 8000))
    surface = np.stack([x, y, 0.4 * np.sin(2 * x) * y], 1)
    pred = surface + 0.02 * rng.standard_normal(surface.shape)
    whole = metrics.evaluate_reconstruction(pred, surface)
    sampled = metrics.evaluate_reconstruction(pred, surface, most=2000)
    assert sampled == metrics.evaluate_reconstruction(pred, surface, most=2000)
    assert sampled.pop("sampled_points") == 2000
    assert sampled == pytest.approx(whole, rel=0.04)
    assert sampled["nc"] == pytest.approx(whole["nc"], abs=0.002)
    thinned = metrics.evaluate_reconstruction(pred[:2000], surface[:2000])
    assert thinned["acc"] > 1.15 * whole["acc"]
    assert metrics.evaluate_reconstruction(pred, surface, most=8000) == whole


def test_a_far_point_is_pulled_towards_its_own_camera():
    poses = np.stack([np.eye(4)] * 2)
    poses[1, 0, 3] = 5
    local = np.tile([0.0, 0.0, 1.0], (2, 2, 3, 1))
    mask = np.ones((2, 2, 3), bool)
    mask[0, 0] = False
    places = poses[:, None, None, :3, 3]
    truth = {"mask": mask, "depth": np.ones((2, 2, 3)), "points": local + places}
    local[1, 0, 0, 2] = 100
    out = {"camera_poses": poses, "local_points": local, "points": local + places}
    points, expected = point_pairs(out, truth, published=False)
    expected[3] = 5, 0, 2
    np.testing.assert_allclose(points, expected)
    assert out["points"][1, 0, 0, 2] == 100


@pytest.mark.expensive
def test_depth_alignments():
    rng = np.random.default_rng(0)
    truth = 1 + 9 * rng.random((2, 30, 40))
    truth[0, :5] = 0  # no reading
    error = lambda pred, *options: metrics.depth_errors(pred, truth, *options)
    assert error(truth / 3, "l1_scale")["abs_rel"] < 1e-5
    outliers = np.where(rng.random(truth.shape) < 0.1, 5, 1)
    assert error(outliers * truth / 3, "l1_scale")["delta1"] == pytest.approx(0.9, abs=0.02)
    assert error((truth - 1) / 3, "lstsq")["abs_rel"] < 1e-5
    assert error(truth, "metric")["rmse"] == 0
    assert error(truth / 2, "metric")["abs_rel"] == pytest.approx(0.5)
    shifted = error(truth / 2 + 0.02, "l1_scale_shift", None, None, 1e-3)["abs_rel"]
    assert shifted < 0.005 and shifted < error(truth / 2 + 0.02, "median")["abs_rel"]
    pixels = error(truth, "metric", 5)["valid_pixels"]
    assert pixels == ((truth > 0) & (truth < 5)).sum()
    assert error(truth, "metric", None, 3.0)["rmse"] > 1
    with pytest.raises(ValueError, match="no valid depth"):
        metrics.depth_errors(truth, np.zeros_like(truth))
    with pytest.raises(ValueError, match="alignment 'scale'"):
        error(truth, "scale")


@pytest.mark.expensive
def test_depth_is_aligned_as_by_the_official_loop():
    """Adam on the sum of absolute errors, in float32: in float64 the fourth digit differs."""
    rng = np.random.default_rng(2)
    truth = rng.gamma(2, 2, 60).astype(np.float32) + 0.5
    pred = (truth * np.exp(rng.normal(0, 0.15, 60))).astype(np.float32)
    values = torch.from_numpy(np.stack([pred, truth]))
    scale = (values[1].median() / values[0].median()).requires_grad_()
    shift = torch.zeros((), requires_grad=True)
    adam = torch.optim.Adam([scale, shift], lr=1e-3)
    for _ in range(1000):
        adam.zero_grad()
        (scale * values[0] + shift - values[1]).abs().sum().backward()
        adam.step()
    got = metrics.align_depth(pred, truth, "l1_scale_shift", 1e-3)
    assert got == pytest.approx((scale.item(), shift.item()), rel=1e-5)


def test_depth_errors_count_every_pixel_of_large_maps():
    truth = np.full(250_000, 2, np.float32)
    pred = truth.copy()
    pred[-62_500:] = 3  # a quarter
    expected = {"abs_rel": 0.125, "sq_rel": 0.125, "rmse": 0.5, "log_rmse": math.log(1.5) / 2}
    expected |= {"delta1": 0.75, "delta2": 1, "delta3": 1, "valid_pixels": 250_000}
    assert metrics.depth_errors(pred, truth, "metric") == pytest.approx(expected, rel=1e-12)


def test_scale_and_shift_can_be_fitted_on_all_pixels():
    truth = np.tile([1.0, 2.0, 2.0], 4)
    assert metrics.align_depth(np.ones(12), truth, "l1_scale_shift", 0, most=4) == (1, 0)
    assert metrics.align_depth(np.ones(12), truth, "l1_scale_shift", 0, most=0) == (2, 0)


@pytest.mark.parametrize("unit", [1.0, 1e-3, *UNITS])
def test_exact_alignment_removes_scale_and_shift_but_no_inversion(unit):
    depth = invariances.view(Change(unit=unit), 0.0).depth[::2, ::2]
    assert metrics.depth_errors(depth / unit - 1.2, depth, exact=True)["abs_rel"] < 1e-6
    assert metrics.depth_errors(9 - depth / unit, depth, exact=True)["abs_rel"] > 0.1


def test_repeated_views_are_scored_by_rotation_unless_published():
    poses = np.stack([invariances.view(Change(), time).pose for time in (0.0, 0.0, 1.0)])
    truth = {"poses": poses, "points": np.zeros((3, 2, 2, 3)), "mask": np.zeros((3, 2, 2), bool)}
    out = {"camera_poses": poses, "points": truth["points"]}
    now, then = (summary([sample_scores(out, truth, it)]) for it in (False, True))
    assert now["auc@30"] == now["rta@30"] == 100
    assert now["without_baseline"] == pytest.approx(100 / 3)
    assert then["auc@30"] == pytest.approx(200 / 3) and "without_baseline" not in then


@pytest.mark.parametrize("published", [False, True])
def test_no_frame_is_scored_against_itself(published):
    poses = np.stack([invariances.view(Change(), time).pose for time in (0.0, 0.0, 1.0)])
    truth = {"poses": poses, "points": np.zeros((3, 2, 2, 3)), "mask": np.zeros((3, 2, 2), bool)}
    wrong = poses.copy()
    wrong[2, :3, :3] @= Rotation.from_euler("x", 90, degrees=True).as_matrix()
    out = {"camera_poses": wrong, "points": truth["points"]}
    twice, standing, alone = (
        sample_scores(out, truth | {"frames": np.array(frames)}, published)
        for frames in ([7, 7, 9], [7, 8, 9], [7, 7, 7])
    )
    assert summary([alone, twice])["rra@5"] == 0 and "without_baseline" not in summary([twice])
    assert summary([standing])["rra@5"] == pytest.approx(100 / 3)
    assert "rra@5" not in summary([alone])


@pytest.mark.expensive
def test_validation_and_its_repetition_skip_repeated_frames(tmp_path):
    root, run = write_folder(tmp_path / "data"), tmp_path / "run"  # four frames, for six views
    assert "no baseline" not in fit(root, run, "val.image_num=6", "iters_per_epoch=1")
    options = "--table", "--no_check", "--metrics", "pose", "--out", tmp_path / "scores.json"
    script("pi3/eval.py", "--checkpoint", run, "--data", root, *options)
    table = json.loads((tmp_path / "scores.json").read_text())["table"]
    assert "auc@5" in table and "without_baseline" not in table


def test_summary_pools_pairs_and_pixels():
    rows = [
        {"rotation": [1.0], "translation": [1.0], "ate": 1.0, "abs_rel": 1.0, "valid_pixels": 30},
        {"rotation": [20.0] * 3, "translation": [1.0] * 3, "abs_rel": 5.0, "valid_pixels": 10},
    ]
    result = summary(rows)
    assert result["rra@5"] == 25 and result["rot_deg"] == 20
    assert result["abs_rel"] == 2 and result["ate"] == 1
