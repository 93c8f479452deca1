"""The refinement says when the matches do not determine the focal length."""

import numpy as np
import pytest
from scipy.spatial.transform import Rotation

from pi3.inference import refine as refinement
from pi3.inference.bundle import PIXEL_ERROR, Cameras, Sights, fit, focal_uncertainty, project
from pi3.inference.camera_model import undetermined

FOCAL = 500.0
VIEWS, POINTS = 4, 100
UNKNOWN = np.zeros(VIEWS, bool)


def adjusted(turn: float, travel: float, seed: int = 0, **changes):
    """Cameras, points and noisy sights after `fit`. turn, travel: of each camera, in radians and in
    units of a third of the depth.
    """
    rng = np.random.default_rng(0)
    points = rng.uniform([-1, -0.7, 2], [1, 0.7, 4], (POINTS, 3))
    rotation = Rotation.from_rotvec(turn * rng.normal(size=(VIEWS, 3))).as_matrix()
    cameras = Cameras(rotation, travel * rng.normal(size=(VIEWS, 3)), np.ones(VIEWS), FOCAL)
    cameras = cameras._replace(**changes)
    view, point = np.indices((VIEWS, POINTS)).reshape(2, -1)
    sights = Sights(view, point, np.zeros((len(view), 2)), np.ones(len(view)))
    _, places, depth = project(cameras, points, sights)
    noise = np.random.default_rng(seed).normal(0, PIXEL_ERROR, places.shape)
    sights = sights._replace(place=FOCAL * places + noise, depth=depth)
    cameras, points, _ = fit(cameras, points, sights, 1.0, 30, cameras.focal)
    return cameras, points, sights


@pytest.mark.expensive
def test_the_uncertainty_predicts_the_scatter_of_repeated_adjustments():
    trials = [adjusted(0.1, 0.2, seed, focal_error=10.0) for seed in range(40)]
    scatter = np.std([np.log(cameras.focal) for cameras, _, _ in trials])
    predicted = np.mean([focal_uncertainty(*trial, UNKNOWN[:1]) for trial in trials])
    assert predicted == pytest.approx(scatter, rel=0.3)


@pytest.mark.parametrize(
    "turn, travel, is_determined",
    [(0.1, 0.2, True), (0.1, 0, True), (0, 0.2, False), (0.002, 0.005, False), (0, 0, False)],
)
def test_only_cameras_that_turn_determine_the_focal_length(turn, travel, is_determined):
    """However confident the prior is."""
    found = adjusted(turn, travel, focal_error=1e-3)
    lines = undetermined(*found, UNKNOWN)
    assert len(lines) == (0 if is_determined else 1)
    assert undetermined(*found, ~UNKNOWN) == []


def test_one_known_lens_determines_the_others():
    each = {"camera": np.arange(VIEWS), "focal": np.full(VIEWS, FOCAL)}
    found = adjusted(0, 0.4, **each)
    assert "of 4 of 4 cameras" in undetermined(*found, UNKNOWN)[0]
    assert undetermined(*found, np.arange(VIEWS) == 0) == []


def test_the_camera_of_an_unmatched_view_is_not_reported():
    two = {"camera": np.array([0, 0, 0, 1]), "focal": np.full(2, FOCAL)}
    cameras, points, sights = adjusted(0.1, 0.2, **two)
    assert undetermined(cameras, points, sights.of(sights.view < 3), UNKNOWN) == []


@pytest.mark.expensive
def test_refine_warns_of_a_camera_that_slides_and_changes_no_result(monkeypatch):
    cameras, _, sights = adjusted(0, 0.05)
    monkeypatch.setattr(refinement, "find_sights", lambda *_: sights)
    monkeypatch.setattr(refinement, "TRIALS", 1)
    y, x = np.mgrid[-232:240:16, -312:320:16] / FOCAL
    local = np.tile(np.dstack([x, y, np.ones_like(x)]), (VIEWS, 1, 1, 1)).astype(np.float32)
    poses = np.tile(np.eye(4, dtype=np.float32), (VIEWS, 1, 1))
    poses[:, :3, 3] = -cameras.place
    out = {"local_points": local, "camera_poses": poses}
    images = np.zeros((VIEWS, 480, 640, 3), np.uint8)
    said = []
    found = refinement.refine(images, out, warn=said.append)
    assert len(said) == 1 and said[0].startswith("WARNING: the images do not determine the focal")
    np.testing.assert_equal(found, refinement.refine(images, out, warn=None))
