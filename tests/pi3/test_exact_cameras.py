"""With the ground truth in place of the network, refinement and the result files stay exact for
any camera: zooming, turning on a tripod, off-centre, upright, or with pixels that are not square.
"""

import re
from argparse import Namespace

import cv2
import invariances
import numpy as np
import pycolmap
import pytest
import torch
from invariances import Change
from PIL import Image
from repetitions import long_only, one_of
from runs import script
from scipy.spatial.transform import Rotation

from pi3 import eval as scoring
from pi3 import infer, metrics
from pi3.inference.refine import refine
from pi3.model import Pi3X, resized
from pi3.nets.geometry import inference_size, scale_intrinsics, transform, unproject, window
from pi3.readers import find_reader

pytestmark = pytest.mark.usefixtures("run_opencv_once")

# pi3 gets no far origin, as its outputs are float32 in a frame of their own, and it has no skew
CHANGES = {
    name: invariances.CHANGES[name]
    for name in ("unchanged", "unit_0.001", "unit_1000", "portrait", "off_centre", "fx_not_fy")
}
CHANGES |= {"zoom": Change(zoom=1.6), "tripod": Change(travel=0.0)}
FILMS = [*(name for name in CHANGES if name != "unchanged"), "mixed"]
VIEWS = 4
PIXELS = 12_000


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    """SIFT works at the images' own size, and one view is tried as the first."""
    monkeypatch.setattr("pi3.inference.refine.PIXELS", 256 * 192)
    monkeypatch.setattr("pi3.inference.refine.TRIALS", 1)


def film(name: str) -> list[invariances.View]:
    if name != "mixed":
        return invariances.views(CHANGES[name], VIEWS)
    both = [invariances.views(Change(size=size), VIEWS) for size in ((256, 192), (192, 256))]
    return [both[number % 2][number] for number in range(VIEWS)]


def exact(frames: list[invariances.View]) -> tuple[dict[str, np.ndarray], np.ndarray]:
    """What a perfect network predicts for the views that infer.py makes, and their intrinsics."""
    first = frames[0].image.shape
    grid = inference_size(first[1::-1], PIXELS)
    depths, intrinsics = [], []
    for frame in frames:
        left, top, right, bottom = seen = window(frame.image.shape, first, grid)
        depth = Image.fromarray(frame.depth).resize(grid, Image.Resampling.NEAREST, seen)
        depths.append(np.array(depth))
        moved = frame.K - [[0, 0, left], [0, 0, top], [0, 0, 0]]
        intrinsics.append(scale_intrinsics(moved, *np.divide(grid, (right - left, bottom - top))))
    K = np.float32(intrinsics)
    return output(np.stack(depths), K, np.float32([frame.pose for frame in frames])), K


def output(depth: np.ndarray, K: np.ndarray, poses: np.ndarray) -> dict[str, np.ndarray]:
    local = unproject(torch.from_numpy(depth), torch.from_numpy(K))
    points = transform(torch.from_numpy(poses), local)
    return {"local_points": local.numpy(), "camera_poses": poses, "points": points.numpy()}


def rough(truth: dict[str, np.ndarray], K: np.ndarray) -> dict[str, np.ndarray]:
    """A prediction with these intrinsics, whose cameras are turned by some degrees."""
    poses = truth["camera_poses"].copy()
    turns = Rotation.from_rotvec(np.random.default_rng(0).normal(0, 0.08, (len(poses), 3)))
    poses[:, :3, :3] = poses[:, :3, :3] @ turns.as_matrix()
    return output(truth["local_points"][..., 2], K, poses)


def plain(K: np.ndarray, shape: tuple[int, ...], fx: float, fy: float) -> np.ndarray:
    """Intrinsics like K with these focal lengths, and the principal point in the centre."""
    camera = [[fx, 0, (shape[2] - 1) / 2], [0, fy, (shape[1] - 1) / 2], [0, 0, 1]]
    return np.float32([camera] * len(K))


def point_error(found: dict[str, np.ndarray], truth: dict[str, np.ndarray]) -> float:
    return metrics.point_error(*(it["points"].reshape(-1, 3) for it in (found, truth)))


def rotation_error(found: dict[str, np.ndarray], truth: dict[str, np.ndarray]) -> float:
    """The largest of the rotations relative to the first view, in degrees."""
    a, b = (Rotation.from_matrix(it["camera_poses"][:, :3, :3]) for it in (found, truth))
    return np.degrees(((a[0].inv() * a).inv() * b[0].inv() * b).magnitude().max())


# ------------------------------------------------------------------------------ pi3's refinement


@pytest.mark.expensive
@pytest.mark.parametrize("name", FILMS)
def test_refinement_returns_an_exact_prediction(name):
    frames = film(name)
    truth, K = exact(frames)
    said = []
    found = refine([frame.image for frame in frames], truth, warn=said.append)
    assert found["matched"].all()
    assert point_error(found, truth) < 0.015
    assert rotation_error(found, truth) < 0.3
    np.testing.assert_allclose(found["intrinsics"], K, rtol=0.015)
    assert not said


@pytest.mark.expensive
@pytest.mark.parametrize("has_true_poses", one_of([False, True], False))
def test_wrong_focal_lengths_for_a_portrait_are_not_believed(has_true_poses):
    """The factors are those of `base`."""
    frames = film("portrait")
    truth, K = exact(frames)
    wrong = plain(K, truth["points"].shape, 0.55 * K[0, 0, 0], 1.35 * K[0, 1, 1])
    out = rough(truth, wrong)
    if has_true_poses:
        out = output(truth["local_points"][..., 2], wrong, truth["camera_poses"])
    found = refine([frame.image for frame in frames], out)
    np.testing.assert_allclose(found["intrinsics"], K, rtol=0.05)


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(["off_centre", "fx_not_fy", "zoom"], "off_centre"))
def test_refinement_keeps_known_intrinsics(name):
    frames = film(name)
    truth, K = exact(frames)
    out = rough(truth, plain(K, truth["points"].shape, 100, 100))
    found = refine([frame.image for frame in frames], out, intrinsics=K)
    assert np.array_equal(found["intrinsics"], K)
    assert rotation_error(found, truth) < 0.5


@pytest.mark.expensive
def test_known_intrinsics_of_some_views_determine_the_others():
    frames = film("unchanged")
    truth, K = exact(frames)
    out = rough(truth, plain(K, truth["points"].shape, 1.15 * K[0, 0, 0], 1.15 * K[0, 1, 1]))
    found = refine([frame.image for frame in frames], out, intrinsics=[None, K[1], None, None])
    assert np.array_equal(found["intrinsics"][1], K[1])
    np.testing.assert_allclose(found["intrinsics"], K, rtol=0.02)


def pan_across_a_wall() -> list[invariances.View]:
    """A camera that only turns. On a plane, the matches also allow a motion with another depth."""
    rng = np.random.default_rng(0)
    wall = cv2.resize(
        rng.integers(0, 255, (60, 120, 3), np.uint8), (800, 400), interpolation=cv2.INTER_CUBIC
    )
    K = np.array([[220, 0, 127.5], [0, 220, 95.5], [0, 0, 1]])
    frames = []
    for angle in np.linspace(-12, 12, 6):
        pose = np.eye(4)
        pose[:3, :3] = Rotation.from_euler("y", angle, degrees=True).as_matrix()
        rays = invariances.unproject(np.ones((192, 256)), K) @ pose[:3, :3].T
        places = np.float32(300 * rays[..., :2] / rays[..., 2:] + (400, 200))
        image = cv2.remap(wall, places, None, cv2.INTER_LINEAR)
        frames.append(invariances.View(image, np.float32(3 / rays[..., 2]), K, pose))
    return frames


@pytest.mark.expensive
def test_a_pan_across_a_wall_stays_exact_and_its_depth_is_not_bent():
    frames = pan_across_a_wall()
    truth, K = exact(frames)
    found = refine([frame.image for frame in frames], truth)
    assert point_error(found, truth) < 0.005
    np.testing.assert_allclose(found["intrinsics"], K, rtol=0.005)

    found = refine([frame.image for frame in frames], rough(truth, K))
    factors = found["local_points"][..., 2] / truth["local_points"][..., 2]
    assert np.log(factors).std((1, 2)).max() < 0.002


def scored(folder, monkeypatch, name: str, out: dict, **options) -> dict[str, np.ndarray]:
    """What eval.py makes of a network's output."""
    invariances.write_sequence(folder / "room", CHANGES[name], VIEWS)
    monkeypatch.setattr(scoring, "predict_scene", lambda *_: out)
    usual = {"width": 0, "conditions": None, "benchmark": None, "focal_per_view": False}
    args = Namespace(**usual | {"refine": True} | options)
    model = Namespace(pixel_limit=PIXELS)
    return scoring.find_scene(model, find_reader(folder), 0, [*range(VIEWS)], args, None)[0]


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(["fx_not_fy", "off_centre"], "fx_not_fy"))
def test_eval_keeps_the_intrinsics_of_conditions(name, tmp_path, monkeypatch, capsys):
    truth, K = exact(film(name))
    out = rough(truth, plain(K, truth["points"].shape, 100, 100))
    found = scored(tmp_path, monkeypatch, name, out, conditions=["rays"])
    np.testing.assert_allclose(found["intrinsics"], K, rtol=1e-5)
    assert "WARNING" not in capsys.readouterr().out


@pytest.mark.expensive
def test_eval_refines_a_focal_length_per_view(tmp_path, monkeypatch):
    truth, K = exact(film("zoom"))
    found = scored(tmp_path, monkeypatch, "zoom", rough(truth, K[[0] * VIEWS]), focal_per_view=True)
    np.testing.assert_allclose(found["intrinsics"], K, rtol=0.04)


# ------------------------------------------------------------------------------ pi3's result files


def write_results(folder, monkeypatch, frames, out, *words) -> str:
    """Run infer.py on the frames, with a network that predicts `out`."""
    for number, frame in enumerate(frames):
        invariances.write_image(folder / "in/color" / f"{number}.png", frame.image)

    def predict(model, images, *_, **__):
        assert np.array_equal(images[-1], resized(frames[-1].image, frames[0].image.shape, PIXELS))
        return out

    monkeypatch.setattr(infer, "predict_parts", predict)
    words = [*words, "--checkpoint", "small", "--pixel_limit", PIXELS, "--edge", "none"]
    words += ["--colmap", "--max_points", 3000, "--out", folder]
    monkeypatch.setattr("sys.argv", ["", *map(str, [folder / "in/color", *words])])
    infer.main()


def check_results(folder, frames, tolerance: float) -> tuple[dict[str, np.ndarray], int]:
    """The files agree with each other, and their cameras with the true ones. Returns the output
    that cameras.npz gives, and the number of COLMAP's cameras.
    """
    stored = np.load(folder / "cameras.npz")
    found = output(stored["depth"], stored["intrinsics"], stored["camera_to_world"])
    points = found["points"][stored["keep"]]
    close = {"atol": 1e-4 * np.abs(points).max(), "rtol": 0}

    body = (folder / "points.ply").read_bytes().partition(b"end_header\n")[2]
    cloud = np.frombuffer(body, "3f4, 3f4, 3u1")["f0"]
    np.testing.assert_allclose(
        cloud, points[np.linspace(0, len(points) - 1, 3000, dtype=int)], **close
    )

    model = pycolmap.Reconstruction(folder / "colmap/sparse/0")
    sparse = np.array([model.points3D[number].xyz for number in range(1, 3001, 60)])
    assert np.linalg.norm(sparse[:, None] - points, axis=2).min(1).max() < close["atol"]
    for number, frame in enumerate(frames):
        image = model.images[number + 1]
        true = [*frame.K.diagonal()[:2], *frame.K[:2, 2] + 0.5]
        np.testing.assert_allclose(image.camera.params, true, rtol=tolerance)
        pose = image.cam_from_world().inverse().matrix()
        np.testing.assert_allclose(
            pose, stored["camera_to_world"][number, :3], rtol=1e-4, atol=1e-4
        )
        for seen in list(image.points2D)[::50]:
            place = image.project_point(model.points3D[seen.point3D_id].xyz)
            np.testing.assert_allclose(place, seen.xy, atol=0.01)
    return found, len(model.cameras)


@pytest.mark.expensive
@pytest.mark.parametrize("name", FILMS)
def test_result_files_give_the_exact_points(name, tmp_path, monkeypatch, capsys):
    frames = film(name)
    truth, _ = exact(frames)
    write_results(tmp_path, monkeypatch, frames, truth)
    found, cameras = check_results(tmp_path, frames, 1e-4)
    np.testing.assert_allclose(found["points"], truth["points"], atol=1e-4 * truth["points"].max())
    assert cameras == {"zoom": VIEWS, "mixed": 2}.get(name, 1)
    assert not re.search(r"WARNING: .*cameras\.npz.*points\.ply", capsys.readouterr().out)


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["fx_not_fy", *long_only("off_centre", "mixed")])
def test_refined_result_files_agree(name, tmp_path, monkeypatch):
    frames = film(name)
    truth, _ = exact(frames)
    write_results(tmp_path, monkeypatch, frames, truth, "--refine")
    found, cameras = check_results(tmp_path, frames, 0.015)
    assert point_error(found, truth) < 0.015 and cameras == 1 + (name == "mixed")


@pytest.mark.expensive
def test_the_option_for_a_zoom_reaches_all_files(tmp_path, monkeypatch, capsys):
    frames = film("zoom")
    truth, K = exact(frames)
    out = rough(truth, K[[0] * VIEWS])
    write_results(tmp_path, monkeypatch, frames, out, "--refine", "--focal_per_view")
    assert check_results(tmp_path, frames, 0.04)[1] == VIEWS
    assert "WARNING" not in capsys.readouterr().out


@pytest.mark.expensive
@pytest.mark.parametrize("option", one_of(["--refine", "--no-refine"], "--no-refine"))
def test_result_files_keep_known_intrinsics(option, tmp_path, monkeypatch):
    frames = invariances.views(Change(focal=(190.0, 253.0), centre=(0.3, 0.62)), VIEWS)
    truth, K = exact(frames)
    (tmp_path / "in").mkdir()
    np.savetxt(tmp_path / "in/intrinsics.txt", frames[0].K)
    monkeypatch.setattr(infer, "Pi3X", Pi3X.__base__)  # `small` passes for one
    monkeypatch.setattr(infer.Pi3X, "load_conditions", lambda _: None, raising=False)
    out = rough(truth, plain(K, truth["points"].shape, 100, 100))
    write_results(tmp_path, monkeypatch, frames, out, option, "--conditions", tmp_path / "in")
    assert check_results(tmp_path, frames, 1e-4)[1] == 1


def test_points_that_fit_no_pinhole_camera_are_reported(tmp_path):
    """`small` was not trained on portraits."""
    invariances.write_image(tmp_path / "a.png", film("portrait")[0].image)
    words = [tmp_path / "a.png", "--checkpoint", "small", "--out", tmp_path]
    said = script("pi3/infer.py", *words)
    assert re.search(r"WARNING: .*cameras\.npz.*points\.ply", said)
