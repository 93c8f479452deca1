"""pi3/inference/refine.py, bundle.py and camera_model.py: cameras refined on what the images share,
and the warning when that does not determine the focal length.
"""

import io

import cv2
import numpy as np
import pytest
import street
import torch
from pi3_drive import Drive, predict_roughly
from pi3_drive import quick_refinement as quick_refinement
from runs import ROOT
from scipy.ndimage import distance_transform_edt
from scipy.spatial.transform import Rotation
from tqdm import tqdm

from common.images import read_image
from pi3 import metrics
from pi3.inference import refine as refinement
from pi3.inference.bundle import PIXEL_ERROR, Cameras, Sights, derivatives, fit, focal_uncertainty
from pi3.inference.bundle import move, project
from pi3.inference.camera_model import undetermined
from pi3.inference.refine import errors_of, join_views, refine
from pi3.metrics import relative_pose_errors
from pi3.nets.geometry import transform, unproject
from synth.pi3 import views

pytestmark = pytest.mark.usefixtures("run_opencv_once")


@pytest.fixture
def one_start(monkeypatch):
    """One view is tried as the first."""
    monkeypatch.setattr("pi3.inference.refine.TRIALS", 1)


def shaken(poses: np.ndarray, rng: np.random.Generator) -> np.ndarray:
    """Poses that are off by some 10 degrees, and by a tenth of the depth."""
    out = poses.copy()
    turns = Rotation.from_rotvec(rng.normal(0, 0.1, (len(poses), 3))).as_matrix()
    out[:, :3, :3] = out[:, :3, :3] @ turns
    out[:, :3, 3] += rng.normal(0, 0.4, (len(poses), 3))
    return out


def errors(found: np.ndarray, truth: np.ndarray) -> tuple[float, float]:
    """Medians of the errors of rotation and translation of all pairs, in degrees."""
    poses = (np.linalg.inv(poses.astype(float)) for poses in (found, truth))
    turn, way = relative_pose_errors(*poses)
    return float(np.median(turn)), float(np.median(way))


@pytest.fixture(scope="module")
def scene() -> tuple[list[np.ndarray], dict[str, np.ndarray], np.ndarray]:
    """Images, what a rough network might say of them, and the true poses."""
    rng = np.random.default_rng(0)
    frames = views(4, 0, frames=4, size=(240, 320), fov=(60.0, 60.0))
    poses = np.stack([frame["cam_to_world"] for frame in frames])
    depth = np.stack([frame["depth"] for frame in frames]).clip(0, 50)[:, ::4, ::4]
    depth = depth * np.exp(rng.normal(0, 0.15, (4, 1, 1)))
    K = np.stack([frame["K"] for frame in frames])
    K[:, :2] /= 4
    K[:, [0, 1], [0, 1]] *= 1.1
    K[:, :2, 2] -= 0.5
    local = unproject(*(torch.from_numpy(x).float() for x in (depth, K)))
    rough = shaken(poses, rng).astype(np.float32)
    points = transform(torch.from_numpy(rough), local).numpy()
    out = {"camera_poses": rough, "local_points": local.numpy(), "points": points}
    return [frame["rgb"] for frame in frames], out, poses


@pytest.mark.expensive
def test_cameras_get_better(scene):
    images, out, truth = scene
    found = refine(images, out)
    assert min(errors(out["camera_poses"], truth)) > 5
    assert max(errors(found["camera_poses"], truth)) < 2
    world = transform(*(torch.from_numpy(found[x]) for x in ("camera_poses", "local_points")))
    np.testing.assert_allclose(found["points"], world.numpy(), rtol=1e-5, atol=1e-5)


@pytest.mark.expensive
def test_depth_is_bent_towards_the_points(scene, one_start):
    images, out, _ = scene
    right = out["local_points"]
    ramp = np.exp(0.4 * np.linspace(-1, 1, right.shape[2], dtype=np.float32))[:, None]
    found = refine(images, out | {"local_points": right * ramp})["local_points"]
    off = np.log(found[..., 2] / right[..., 2])  # but for a scale of each view
    assert off.std((1, 2)).mean() < 0.7 * np.log(ramp).std()


def test_what_is_fixed_to_a_zooming_camera_is_not_linked():
    rng = np.random.default_rng(0)
    points = rng.uniform((-1, -1, 2), (1, 1, 4), (100, 3))
    gripper = rng.uniform(-0.3, 0.3, (60, 2))
    descriptors = rng.random((160, 128), np.float32)
    focal, features = np.array([400.0, 520.0]), []
    for lens, seen in zip(focal, (points, points + np.array([0.3, 0, 0.2])), strict=True):
        rays = np.concatenate([seen[:, :2] / seen[:, 2:], gripper])
        features.append((lens * rays + (319.5, 239.5), descriptors))
    depth = np.ones((2, 48, 64))
    sights = refinement.find_sights(features, np.array([640, 480]), depth, focal, False)
    linked = sights.place[sights.view == 0] / focal[0]
    assert len(linked) > 90 and np.abs(linked[:, None] - gripper).max(2).min() > 1e-6


@pytest.mark.expensive
def test_what_is_fixed_to_the_camera_does_not_count(scene, one_start):
    """Such as a gripper, the bonnet of a car, or a sign that is drawn over the image."""
    images, out, truth = scene
    noise = np.random.default_rng(3).integers(0, 255, (20, 40, 3), np.uint8)
    sign = cv2.resize(noise, None, fx=4, fy=4, interpolation=cv2.INTER_CUBIC)
    covered = [image.copy() for image in images]
    for image in covered:
        image[:80, :160] = sign
    found = refine(covered, out)
    assert max(errors(found["camera_poses"], truth)) < 4


@pytest.mark.expensive
def test_a_view_of_something_else_keeps_its_place_beside_the_others(scene, one_start):
    images, out, truth = scene
    found = refine([*images[:3], np.full((240, 320, 3), 90, np.uint8)], out)
    assert max(errors(found["camera_poses"][:3], truth[:3])) < 3
    after, before = (
        np.linalg.inv(poses["camera_poses"][:3]) @ poses["camera_poses"][3]
        for poses in (found, out)
    )
    assert min(np.abs(after - before).max((1, 2))) < 0.01  # beside the view that the others joined


@pytest.mark.expensive
def test_images_with_nothing_in_common_stay_as_they_are(scene):
    _, out, _ = scene
    empty = [np.full((240, 320, 3), 90, np.uint8)] * 4
    found = refine(empty, out)
    assert found["camera_poses"] is out["camera_poses"]


@pytest.mark.expensive
@pytest.mark.parametrize("noise", [1, 3])
def test_rough_rotations_do_not_hide_that_the_lorry_moves(noise, quick_refinement):
    drive = Drive(street.drive(4), (384, 216), noise=0.02, lorry=0.9)
    found = refine(drive.photos(), predict_roughly(drive, noise), warn=None)["camera_poses"]
    pairs = relative_pose_errors(np.linalg.inv(found.astype(float)), np.linalg.inv(drive.poses))
    assert metrics.pose_accuracy(*pairs)["auc@30"] > 90


# Frames of demo/shelf with label-fusion's poses, relative to the first: rotation vector and place
SHELF = {
    "00": (0, 0, 0, 0, 0, 0),
    "02": (-0.0014, 0.4359, -0.0008, -0.1511, 0.0017, 0.034),
    "06": (-0.1682, 0.6516, 0.056, -0.2154, -0.0618, 0.0789),
    "08": (-0.1746, 0.2169, 0.019, -0.0764, -0.062, 0.0134),
    "12": (-0.3444, 0.4322, 0.0762, -0.142, -0.1217, 0.053),
}


@pytest.mark.expensive
def test_unconfident_pixels_of_a_static_scene_are_matched(one_start):
    """Real photos. The modelled network is confident where its depth is within 2 %, which leaves
    too few matches.
    """
    folder, rng = ROOT / "demo/shelf", np.random.default_rng(0)
    u, v = np.meshgrid(np.arange(160) * 2 + 0.5, np.arange(120) * 2 + 0.5)
    rays = np.dstack([u, v, np.ones_like(u)])
    rays = rays @ np.linalg.inv(np.loadtxt(folder / "intrinsics.txt")).T
    local, confidence = [], []
    for name in SHELF:
        depth = cv2.imread(str(folder / f"depth/{name}.png"), cv2.IMREAD_UNCHANGED)[::2, ::2] / 1000
        depth = depth[tuple(distance_transform_edt(depth == 0, return_indices=True)[1])]
        error = 0.1 * street.smooth(depth.shape, rng)
        local.append(rays * (depth * np.exp(error))[..., None])
        confidence.append(np.where(np.abs(error) < 0.02, 3, -6)[..., None])
    exact = np.array([*SHELF.values()])
    truth, rough = np.tile(np.eye(4), (2, len(SHELF), 1, 1))
    for poses, values in ((truth, exact), (rough, rng.normal(exact, 0.04))):
        poses[:, :3, :3] = Rotation.from_rotvec(values[:, :3]).as_matrix()
        poses[:, :3, 3] = values[:, 3:]
    out = {"camera_poses": rough, "local_points": local, "conf": confidence}
    out["points"] = transform(torch.tensor(rough), torch.tensor(np.array(local))).numpy()
    out = {name: np.float32(value) for name, value in out.items()}
    assert 0.1 < (out["conf"] > 0).mean() < 0.3 and min(errors(rough, truth)) > 4

    found = refine([read_image(folder / f"color/{name}.jpg") for name in SHELF], out, warn=None)
    assert max(errors(found["camera_poses"], truth)) < 3 and found["matched"].all()


# ------------------------------------------------------------------------------ the adjustment


def sights_of(cameras: Cameras, points: np.ndarray) -> Sights:
    """Every point as every camera sees it."""
    view, point = (x.ravel() for x in np.indices((len(cameras.scale), len(points))))
    seen = np.einsum("nab,nb->na", cameras.rotation[view], points[point]) + cameras.place[view]
    places = cameras.focal * seen[:, :2] / seen[:, 2:]
    return Sights(view, point, places, seen[:, 2] / cameras.scale[view])


@pytest.fixture
def two_views() -> tuple[Cameras, np.ndarray]:
    """Cameras and points in front of them."""
    rng = np.random.default_rng(1)
    turns = Rotation.from_rotvec([[0, 0, 0], [0.1, -0.2, 0.05]]).as_matrix()
    cameras = Cameras(turns, np.array([[0, 0, 0], [0.3, 0.1, 0.0]]), np.array([1.1, 0.9]), 300.0)
    return cameras, rng.uniform([-1, -1, 2], [1, 1, 4], (80, 3))


def test_derivatives(two_views):
    cameras, points = two_views
    sights = sights_of(cameras, points[:5])
    of_cameras, of_focal, of_points = derivatives(cameras, points[:5], sights)
    before = errors_of(cameras, points[:5], sights)
    for number in range(15):
        change = np.zeros(15)
        change[number] = 1e-6
        found = (errors_of(move(cameras, change), points[:5], sights) - before) / 1e-6
        own = of_cameras[:, :, number % 7] * (sights.view == number // 7)[:, None]
        expected = of_focal[:, :, 0] if number == 14 else own
        np.testing.assert_allclose(found, expected, rtol=1e-3, atol=1e-2)
    for axis in range(3):
        found = (errors_of(cameras, points[:5] + 1e-6 * np.eye(3)[axis], sights) - before) / 1e-6
        np.testing.assert_allclose(found, of_points[:, :, axis], rtol=1e-3, atol=1e-2)


def test_wrong_matches_do_not_count(two_views):
    truth, points = two_views
    truth = truth._replace(scale=np.ones(2))
    rng = np.random.default_rng(2)
    sights = sights_of(truth, points)
    sights.place[80:100] = rng.uniform(-100, 100, (20, 2))
    start = move(truth, np.r_[np.zeros(7), 0.01, 0.01, -0.01, 0.02, -0.02, 0.02, 0, 0])
    found, _, _ = fit(start, points, sights, 1.0, 50, 300.0)
    turn = found.rotation[1] @ found.rotation[0].T
    np.testing.assert_allclose(turn, truth.rotation[1], atol=2e-3)
    way = found.place[1] - turn @ found.place[0]
    np.testing.assert_allclose(way / np.linalg.norm(way), [0.949, 0.316, 0], atol=2e-2)


def long_and_short_tracks() -> tuple[Cameras, np.ndarray, Sights]:
    """14 views by two cameras. 20 points are in all of them, 28 in two, and the last in none."""
    rng = np.random.default_rng(4)
    turns = Rotation.from_rotvec(rng.normal(0, 0.05, (14, 3))).as_matrix()
    cameras = Cameras(turns, rng.normal(0, 0.3, (14, 3)), np.ones(14), 300.0)
    points = rng.uniform([-1, -1, 2], [1, 1, 4], (49, 3))
    sights = sights_of(cameras, points[:-1])
    sights = sights.of((sights.point < 20) | ((sights.point - sights.view) % 14 < 2))
    return cameras._replace(focal=np.full(2, 300.0), camera=np.arange(14) % 2), points, sights


def test_a_step_solves_the_full_normal_equations():
    cameras, points, sights = long_and_short_tracks()
    sights = sights.of(sights.view != 5)
    points = points + np.random.default_rng(5).normal(0, 0.01, points.shape)
    J = np.zeros((len(sights.view), 3, 100 + points.size))
    of_cameras, of_focal, of_points = derivatives(cameras, points, sights)
    for row, (view, point) in enumerate(zip(sights.view, sights.point, strict=True)):
        J[row, :, 7 * view : 7 * view + 7] = of_cameras[row]
        J[row, :, 98 + view % 2] = of_focal[row, :, 0]
        J[row, :, 100 + 3 * point : 103 + 3 * point] = of_points[row]
    E = errors_of(cameras, points, sights)
    weights = 1 / (1 + np.square(E) @ [[1, 1, 0], [1, 1, 0], [0, 0, 1]]).ravel()
    J = J.reshape(E.size, -1)
    prior = np.r_[np.tile([0] * 6 + [100], 14), 2500, 4, np.zeros(points.size)]
    H = J.T * weights @ J + np.diag(prior)
    step = np.linalg.solve(H + np.diag(1e-3 * H.diagonal() + 1e-9), -J.T * weights @ E.ravel())
    found, shifted, _ = fit(cameras, points, sights, 1.0, 1, cameras.focal)
    np.testing.assert_allclose(shifted, points + step[100:].reshape(-1, 3), atol=1e-8)
    for value, expected in zip(found, move(cameras, step[:100]), strict=True):
        np.testing.assert_allclose(value, expected, atol=1e-8)


@pytest.mark.expensive
def test_many_views_are_joined_and_the_last_fits_show_progress():
    truth, _, sights = long_and_short_tracks()
    first = move(truth, np.r_[np.random.default_rng(6).normal(0, 0.05, 98), 0, 0])
    shown = io.StringIO()
    with tqdm(total=14, file=shown, mininterval=0, miniters=0, ncols=200) as bar:
        found, _, _ = join_views(0, first, sights, bar)
    expected = truth.rotation @ truth.rotation[0].T
    np.testing.assert_allclose(found.rotation @ found.rotation[0].T, expected, atol=1e-4)
    assert "step 1 of at most 30" in shown.getvalue()


# ------------------------------------------------------------------------------ the focal length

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
def test_refine_warns_of_a_camera_that_slides_and_changes_no_result(one_start, monkeypatch):
    cameras, _, sights = adjusted(0, 0.05)
    monkeypatch.setattr(refinement, "find_sights", lambda *_: sights)
    y, x = np.mgrid[-232:240:16, -312:320:16] / FOCAL
    local = np.tile(np.dstack([x, y, np.ones_like(x)]), (VIEWS, 1, 1, 1)).astype(np.float32)
    poses = np.tile(np.eye(4, dtype=np.float32), (VIEWS, 1, 1))
    poses[:, :3, 3] = -cameras.place
    out = {"local_points": local, "camera_poses": poses}
    images = np.zeros((VIEWS, 480, 640, 3), np.uint8)
    said = []
    found = refine(images, out, warn=said.append)
    assert len(said) == 1 and "focal" in said[0]
    np.testing.assert_equal(found, refine(images, out, warn=None))
