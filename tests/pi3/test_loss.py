"""pi3/loss.py: invariances, masks, known values, and scenes without depth."""

import math

import numpy as np
import pytest
import torch
from runs import difference
from scipy.spatial.transform import Rotation
from torch import Tensor

from pi3 import loss as losses
from pi3.loss import total_loss
from pi3.nets.geometry import make_poses, scale_poses, unproject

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
    best = total_loss(perfect, batch, WEIGHTS)
    assert best["points"] < 1e-6 and best["translation"] < 1e-9
    # Both angles are clamped: that of the rotation to acos(1 - 1e-6), those of normals to a degree.
    assert best["rotation"].item() == pytest.approx(math.acos(1 - 1e-6), abs=2e-4)
    smallest = math.radians(1) ** 2 / (2 * math.radians(3))
    assert 0 < best["normals"] <= 4 * smallest / (4 * 26) * 1.001
    worse = total_loss(prediction(batch, 0.1), batch, WEIGHTS)
    for name in best:
        assert worse[name] > 2 * best[name], name


def test_the_loss_does_not_see_scale_and_frame():
    batch = make_batch()
    out = prediction(batch, 0.05)
    want = total_loss(out, batch, WEIGHTS)
    scaled = {
        "local_points": 7 * out["local_points"],
        "camera_poses": scale_poses(out["camera_poses"], torch.tensor([7.0, 7.0])),
    }
    moved = batch | {"poses": random_poses(1, seed=9)[0] @ batch["poses"]}
    for pred, truth in ((scaled, batch), (out, moved)):
        got = total_loss(pred, truth, WEIGHTS)
        for name in want:
            assert got[name].item() == pytest.approx(want[name].item(), rel=2e-4), name


def test_a_scene_far_from_the_origin_has_the_same_loss():
    batch = make_batch()
    place = (64 * batch["poses"][..., :3, 3]).round() / 64  # float32 holds it 65536 off as well
    rotation = batch["poses"][..., :3, :3]
    near = batch | {"poses": make_poses(rotation, place)}
    far = batch | {"poses": make_poses(rotation, place + 65536)}
    out = prediction(batch, 0.05)
    assert not difference(total_loss(out, far, WEIGHTS), total_loss(out, near, WEIGHTS))


def test_pixels_outside_the_mask_do_not_matter():
    batch = make_batch()
    out = prediction(batch, 0.05)
    points = batch["local_points"].clone()
    points[~batch["mask"]] = torch.tensor([torch.nan, torch.inf, -torch.inf])
    want = total_loss(out, batch, WEIGHTS)
    got = total_loss(out, batch | {"local_points": points}, WEIGHTS)
    for name in ("points", "translation", "rotation"):
        assert got[name].item() == pytest.approx(want[name].item(), rel=1e-5)
    assert got["loss"].isfinite()


def test_an_empty_mask_gives_zero_with_a_finite_gradient():
    batch = make_batch()
    none = torch.zeros_like(batch["mask"])
    out = prediction(batch, 0.05) | {"conf": torch.zeros(*none.shape, 1)}
    for value in out.values():
        value.requires_grad_()
    got = total_loss(out, batch | {"mask": none, "sky": none}, WEIGHTS)
    assert got["points"] == got["normals"] == got["confidence"] == 0 < got["translation"]
    got["loss"].backward()
    for value in out.values():
        assert value.grad.isfinite().all()
    assert (out["conf"].grad == 0).all()


def test_a_weight_multiplies_its_term():
    batch = make_batch()
    out = prediction(batch, 0.05)
    one = total_loss(out, batch, WEIGHTS)
    three = total_loss(out, batch, WEIGHTS | {"rotation": 3.0})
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


def without_depth(batch: dict, scenes=slice(None)) -> dict:
    mask = batch["mask"].clone()
    mask[scenes] = False
    batch = batch | {"has_depth": mask.flatten(1).any(1)}
    return batch | {"mask": mask, "local_points": batch["local_points"] * mask[..., None]}


def test_the_unit_of_the_poses_does_not_matter_beside_a_scene_with_depth():
    batch = make_batch()
    out = prediction(batch, 0.05)
    batch = without_depth(batch, 1)
    expected = total_loss(out, batch, WEIGHTS)
    for unit in (1e-3, 1e3):
        factors = torch.tensor([1, unit])
        truth = batch | {"poses": scale_poses(batch["poses"], factors)}
        other = out | {"camera_poses": scale_poses(out["camera_poses"], factors.sqrt())}
        torch.testing.assert_close(total_loss(other, truth, WEIGHTS), expected)


def test_translations_are_compared_in_units_of_the_spread():
    """Two cameras are 2 spreads apart. Along y instead of x, two of three numbers are 2 off."""
    batch = without_depth(make_batch(scenes=1, views=2))
    upright = torch.eye(3).expand(1, 2, 3, 3)
    cameras = lambda step: make_poses(upright, torch.tensor([[[0.0, 0, 0], step]]))
    out = {"local_points": torch.ones_like(batch["local_points"])}
    out["camera_poses"] = cameras([0, 0.1, 0])
    terms = total_loss(out, batch | {"poses": cameras([7, 0, 0])}, WEIGHTS)
    assert terms["translation"] == pytest.approx(2 / 3 * 0.1 * (2 - 0.05), rel=1e-5)
    assert terms["points"] == terms["normals"] == 0

    out["camera_poses"] = cameras([0, 0, 0]).requires_grad_()  # nor has a new network any spread
    on_a_tripod = total_loss(out, batch | {"poses": cameras([0, 0, 0])}, WEIGHTS)
    on_a_tripod["loss"].backward()
    assert on_a_tripod["translation"] == 0 and out["camera_poses"].grad.isfinite().all()
