"""Pi3's losses and metrics: invariances, masks, known values."""

import math

import numpy as np
import pytest
import torch
from scipy.spatial.transform import Rotation
from torch import Tensor

from pi3 import baselines, metrics
from pi3 import loss as losses
from pi3.nets.geometry import make_poses, scale_poses, transform, unproject
from synth import pi3 as pi3_scenes
from synth.scene import render

TERMS = ("points", "normals", "translation", "rotation", "global_points", "confidence")
WEIGHTS = dict.fromkeys(TERMS, 1.0)


def random_poses(count: int, seed: int = 0) -> Tensor:
    rng = np.random.default_rng(seed)
    rotation = Rotation.from_rotvec(0.5 * rng.standard_normal((count, 3))).as_matrix()
    place = rng.standard_normal((count, 3))
    return make_poses(torch.from_numpy(rotation), torch.from_numpy(place)).float()


def make_batch(scenes: int = 2, views: int = 3, height: int = 20, width: int = 26) -> dict:
    """Smooth surfaces with holes in their mask."""
    g = torch.Generator().manual_seed(0)
    v = torch.linspace(0, 3, height)[:, None]
    u = torch.linspace(0, 3, width)
    phase = torch.rand(scenes, views, 1, 1, generator=g)
    depth = 3 + 0.3 * torch.sin(u + phase) * torch.cos(v)
    intrinsics = torch.tensor([[20.0, 0, width / 2], [0, 20, height / 2], [0, 0, 1]])
    return {
        "local_points": unproject(depth, intrinsics),
        "poses": random_poses(scenes * views).unflatten(0, (scenes, views)),
        "mask": torch.rand(depth.shape, generator=g) > 0.1,
        "has_normals": torch.ones(scenes, dtype=torch.bool),
    }


def prediction(batch: dict, noise: float) -> dict[str, Tensor]:
    """The truth with errors of this size."""
    g = torch.Generator().manual_seed(1)
    points = batch["local_points"]
    poses = batch["poses"]
    turn = Rotation.from_rotvec(noise * np.random.default_rng(1).standard_normal((6, 3)))
    turn = torch.from_numpy(turn.as_matrix()).float().view(2, 3, 3, 3)
    place = poses[..., :3, 3] + noise * torch.randn(2, 3, 3, generator=g)
    return {
        "local_points": points + noise * torch.randn(points.shape, generator=g),
        "camera_poses": make_poses(turn @ poses[..., :3, :3], place),
    }


def test_a_perfect_prediction_up_to_similarity_is_at_the_minimum():
    batch = make_batch()
    similarity = random_poses(1, seed=5)[0]
    poses = scale_poses(similarity @ batch["poses"], torch.tensor([2.5, 2.5]))
    perfect = {"local_points": 2.5 * batch["local_points"], "camera_poses": poses}
    best = losses.total_loss(perfect, batch, WEIGHTS)
    assert best["points"] < 1e-6 and best["translation"] < 1e-9
    # Both angles are clamped: that of the rotation to acos(1 - 1e-6), those of normals to a degree.
    assert best["rotation"].item() == pytest.approx(math.acos(1 - 1e-6), abs=2e-4)
    smallest = math.radians(1) ** 2 / (2 * math.radians(3))
    assert 0 < best["normals"] <= 4 * smallest / (4 * 26) * 1.001
    worse = losses.total_loss(prediction(batch, 0.1), batch, WEIGHTS)
    for name in best:
        assert worse[name] > 2 * best[name], name


def test_the_loss_does_not_see_scale_and_frame():
    batch = make_batch()
    out = prediction(batch, 0.05)
    want = losses.total_loss(out, batch, WEIGHTS)
    scaled = {
        "local_points": 7 * out["local_points"],
        "camera_poses": scale_poses(out["camera_poses"], torch.tensor([7.0, 7.0])),
    }
    moved = batch | {"poses": random_poses(1, seed=9)[0] @ batch["poses"]}
    for pred, truth in ((scaled, batch), (out, moved)):
        got = losses.total_loss(pred, truth, WEIGHTS)
        for name in want:
            assert got[name].item() == pytest.approx(want[name].item(), rel=2e-4), name


def test_a_scene_far_from_the_origin_has_the_same_loss():
    batch = make_batch()
    place = (64 * batch["poses"][..., :3, 3]).round() / 64  # float32 holds it 65536 off as well
    rotation = batch["poses"][..., :3, :3]
    near = batch | {"poses": make_poses(rotation, place)}
    far = batch | {"poses": make_poses(rotation, place + 65536)}
    out = prediction(batch, 0.05)
    want = losses.total_loss(out, near, WEIGHTS)
    got = losses.total_loss(out, far, WEIGHTS)
    for name in want:
        assert torch.equal(got[name], want[name]), name


def test_pixels_outside_the_mask_do_not_matter():
    batch = make_batch()
    out = prediction(batch, 0.05)
    points = batch["local_points"].clone()
    points[~batch["mask"]] = torch.tensor([torch.nan, torch.inf, -torch.inf])
    want = losses.total_loss(out, batch, WEIGHTS)
    got = losses.total_loss(out, batch | {"local_points": points}, WEIGHTS)
    for name in ("points", "translation", "rotation"):
        assert got[name].item() == pytest.approx(want[name].item(), rel=1e-5)
    assert got["loss"].isfinite()


def test_an_empty_mask_gives_zero_with_a_finite_gradient():
    batch = make_batch()
    none = torch.zeros_like(batch["mask"])
    out = prediction(batch, 0.05) | {"conf": torch.zeros(*none.shape, 1)}
    for value in out.values():
        value.requires_grad_()
    got = losses.total_loss(out, batch | {"mask": none, "sky": none}, WEIGHTS)
    assert got["points"] == got["normals"] == got["confidence"] == 0 < got["translation"]
    got["loss"].backward()
    for value in out.values():
        assert value.grad.isfinite().all()
    assert (out["conf"].grad == 0).all()


def test_a_weight_multiplies_its_term():
    batch = make_batch()
    out = prediction(batch, 0.05)
    one = losses.total_loss(out, batch, WEIGHTS)
    three = losses.total_loss(out, batch, WEIGHTS | {"rotation": 3.0})
    assert three["rotation"] == 3 * one["rotation"]
    assert three["loss"].item() == pytest.approx((one["loss"] + 2 * one["rotation"]).item())


def test_evenly_spaced_entries_are_those_of_the_compacted_list():
    g = torch.Generator().manual_seed(0)
    mask = torch.rand(3, 5000, generator=g) > torch.tensor([[0.1], [0.5], [0.99]])
    mask[1, :100] = False
    for row, got in zip(mask, losses.evenly_spaced(mask, 512), strict=True):
        index = row.nonzero()[:, 0].float()[None, None]
        want = torch.nn.functional.interpolate(index, 512, mode="nearest")[0, 0]
        assert torch.equal(want.long(), got)


def test_normals_of_a_tilted_plane():
    height, width, tilt = 12, 15, math.radians(20)
    intrinsics = torch.tensor([[20.0, 0, 7], [0, 20, 6], [0, 0, 1]])
    rays = unproject(torch.ones(1, 1, height, width), intrinsics)
    normal = torch.tensor([0.0, math.sin(tilt), math.cos(tilt)])
    tilted = rays * (2 / (rays @ normal))[..., None]
    mask = torch.ones(1, 1, height, width, dtype=torch.bool)
    got = losses.normal_loss(tilted, 2 * rays, mask, torch.tensor([True]))
    assert got.item() == pytest.approx((tilt - math.radians(1.5)) / width, rel=1e-4)
    assert losses.normal_loss(tilted, 2 * rays, mask, torch.tensor([False])) == 0
    mask[..., :6, :] = False  # of eleven rows of cells, five are left
    part = losses.normal_loss(tilted, 2 * rays, mask, torch.tensor([True]))
    assert part.item() == pytest.approx(got.item() * 5 / 11, rel=1e-4)


def test_cameras_come_in_pairs():
    with pytest.raises(ValueError, match="at least 2 views"):
        losses.camera_loss(torch.eye(4)[None, None], torch.eye(4)[None, None])


def test_confidence_targets():
    """Two valid pixels, one of them good and one under the sky; then sky; then neither."""
    mask = torch.tensor([[[[True, True, False, False]]]])
    sky = torch.tensor([[[[True, False, True, False]]]])
    error = torch.tensor([0.001, 0.5, 9.0, 9.0]).view(1, 1, 1, 4)
    logits = torch.tensor([2.0, -1.0, 0.5, 77.0]).view(1, 1, 1, 4, 1)
    softplus = lambda x: math.log1p(math.exp(x))
    want = (softplus(-2.0) + softplus(-1.0)) / 2 + softplus(0.5)
    got = losses.confidence_loss(logits, error, mask, sky)
    assert got.item() == pytest.approx(want, rel=1e-5)
    soft = math.exp(-50 * 0.001)
    want = (softplus(2.0) - 2 * soft + softplus(-1.0) + math.exp(-25.0)) / 2 + softplus(0.5)
    got = losses.confidence_loss(logits, error, mask, sky, target="exp")
    assert got.item() == pytest.approx(want, rel=1e-5)
    with pytest.raises(ValueError, match="conf_target"):
        losses.confidence_loss(logits, error, mask, sky, target="log")


def test_relative_pose_metrics():
    truth = np.linalg.inv(random_poses(6).double().numpy())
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
    poses = random_poses(12).double().numpy()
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


def test_points_move_with_poses():
    batch = make_batch()
    moved = transform(batch["poses"], batch["local_points"])
    point = torch.cat([batch["local_points"][1, 2, 3, 4], torch.ones(1)])
    assert torch.allclose(moved[1, 2, 3, 4], (batch["poses"][1, 2] @ point)[:3], atol=1e-5)


def test_unprojection_has_pixel_centres_at_whole_numbers():
    intrinsics = torch.tensor([[2.0, 0, 1], [0, 4, 1], [0, 0, 1]])
    points = unproject(torch.full((3, 4), 8.0), intrinsics)
    assert points[1, 1].tolist() == [0, 0, 8] and points[2, 3].tolist() == [8, 2, 8]


@pytest.mark.expensive
def test_adam_finds_scale_and_shift():
    pred = torch.linspace(1, 5, 50)
    assert metrics.adam_scale_shift(pred, 2 * pred + 1, 0.01) == pytest.approx((2, 1), abs=0.05)
