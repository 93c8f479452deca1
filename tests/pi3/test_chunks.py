"""pi3/inference/chunks.py: a long scene is predicted and refined in chunks, which are joined."""

import numpy as np
import pytest
import street
from allocations import peak_of
from pi3_drive import GRID, Drive, Result, predict_roughly, run_with
from pi3_drive import infer as infer
from pi3_drive import quick_refinement as quick_refinement
from scipy.spatial.transform import Rotation

from pi3 import metrics
from pi3.inference import chunks

pytestmark = pytest.mark.usefixtures("run_opencv_once")
STEP = 0.05  # of the camera before the wall, per frame


@pytest.mark.expensive
@pytest.mark.parametrize(("chunk", "overlap"), [(3, 1), (4, 3)])
def test_exact_chunks_join_exactly(chunk, overlap, infer):
    drive = Drive(street.drive(6), lorry=0.9)
    infer(drive, "--chunk", chunk, "--overlap", overlap).assert_exact()
    assert drive.calls == 3


@pytest.mark.expensive
def test_far_points_do_not_decide_the_join(infer):
    """Consecutive calls agree up to 10 m, and differ by 2 % at 100 m. A step is 1.5 m."""
    result = infer(Drive(street.drive(6), bend=0.01), "--chunk", 4, "--overlap", 2)
    steps = np.diff(result.in_street(result.poses[:, :3, 3]) - result.drive.poses[:, :3, 3], axis=0)
    assert np.linalg.norm(steps, axis=1).max() < 0.03
    assert result.depth_errors()[result.true[result.keep] < 10].max() < 0.01


@pytest.mark.expensive
@pytest.mark.parametrize(("reach", "most"), [(np.inf, 0.05), (80, 0.25)], ids=["hills", "80 m"])
def test_far_points_steady_the_rotation_between_chunks(reach, most):
    """The depth is 1 % off. Near points alone turn the last camera by over 0.5 degrees, and a
    translation from all points, with the hills, misplaces it by 0.8 m. Means of five draws.
    """
    drive = Drive(street.drive(12), GRID, noise=0.01, reach=reach, scales=(1.0,))
    model, images, turns, shifts = drive.network(), np.stack(drive.photos()), [], []
    for draw in range(5):
        drive.calls = 30 * draw
        poses = chunks.predict_parts(model, images, 4, 2, None)["camera_poses"]
        error = np.linalg.inv(poses[0] @ drive.poses[-1]) @ poses[-1]
        turns.append(np.degrees(Rotation.from_matrix(error[:3, :3]).magnitude()))
        shifts.append(np.linalg.norm(error[:3, 3]))
    assert np.mean(turns) < most and np.mean(shifts) < 0.2


@pytest.mark.expensive
def test_a_chunk_that_cannot_be_aligned_ends_the_scene_with_an_error(tmp_path):
    """The second call is confident only where the first is not."""
    drive = Drive(street.drive(5))
    model = drive.network()

    def forward(*given):
        out = drive.forward(*given)
        out["conf"][:, :, :, slice(None, 60) if drive.calls == 1 else slice(60, None)] = -9
        return out

    model.forward = forward
    words = [drive.write(tmp_path), "--out", tmp_path / "out", "--chunk", 3, "--overlap", 1]
    error = run_with("infer", model, *words, code=2).splitlines()[-1]
    assert "03.png" in error and "--overlap" in error
    result = Result(tmp_path / "out", Drive(drive.poses[:3]))
    assert result.arrays["names"].tolist() == ["00", "01", "02"]
    assert result.place_errors().max() < 2e-3


@pytest.mark.expensive
def test_many_views_are_refined_in_chunks(quick_refinement, monkeypatch):
    monkeypatch.setattr(chunks, "MOST_VIEWS", 4)
    monkeypatch.setattr(chunks, "_SHARED", 2)
    drive = Drive(street.drive(6), (384, 216), noise=0.005)
    out = predict_roughly(drive, 3)

    def worst_turn(out: dict) -> float:
        poses = np.linalg.inv(out["camera_poses"].astype(float))
        return metrics.relative_pose_errors(poses, np.linalg.inv(drive.poses))[0].max()

    shapes = [(216, 384, 3)] * 6
    found = chunks.refine_parts(iter(drive.photos()), out, [0] * 6, shapes, shapes[0])
    assert found["matched"].all() and worst_turn(found) < 0.5 < 3 < worst_turn(out)
    np.testing.assert_allclose(found["intrinsics"][-1], found["intrinsics"][0], rtol=1e-5)

    blank = np.zeros((6, 216, 384, 3), np.uint8)
    assert chunks.refine_parts(iter(blank), out, [0] * 6, shapes, shapes[0]) is out


def along_a_wall(monkeypatch, frames: int, noise=0.0, logits=None) -> tuple[np.ndarray, float]:
    """Joins chunks of 6 frames, each in a scale and a frame of its own. Returns the depth over the
    true one, and the share of the true way that the camera has gone.

    logits: of the upper and the lower half of the images. Below -5 the depth is nonsense.
    """
    rng = np.random.default_rng(0)
    y, x = np.mgrid[-0.4:0.4:32j, -0.4:0.4:32j]
    wall = np.dstack([x, y, np.ones_like(x)]) * (2 / (1 - 0.2 * y))[..., None]

    def predict(_, images, *__):
        is_first = images[0, 0, 0, 0] == 0
        scale = 1.0 if is_first else rng.uniform(0.5, 2)
        local = scale * wall * rng.normal(1, noise, (len(images), 32, 32, 1))
        out = {}
        if logits:
            out["conf"] = np.tile(np.repeat(logits, 16)[:, None, None], (len(images), 1, 32, 1))
            local[out["conf"][..., 0] < -5] *= rng.uniform(2, 4)
        turn = Rotation.from_rotvec(rng.normal(size=3)).as_matrix()
        poses = np.tile(np.eye(4), (len(images), 1, 1))
        poses[:, :3, :3] = turn
        poses[:, :3, 3] = scale * STEP * np.arange(len(images))[:, None] * turn[:, 0]
        points = local @ turn.T + poses[:, None, None, :3, 3]
        return out | {"points": points, "local_points": local, "camera_poses": poses}

    monkeypatch.setattr(chunks, "predict_scene", predict)
    images = np.ones((frames, 32, 32, 3), np.uint8)
    images[0] = 0
    out = chunks.predict_parts(None, images, 6, 3, None)
    travelled = np.linalg.norm(out["camera_poses"][-1, :3, 3])
    return out["local_points"][..., 2] / wall[..., 2], travelled / (STEP * (frames - 1))


@pytest.mark.expensive
@pytest.mark.parametrize("noise, tolerance", [(0.0, 1e-4), (0.03, 0.03)])
def test_the_scale_is_kept_over_100_chunks(noise, tolerance, monkeypatch):
    depth, way = along_a_wall(monkeypatch, 303, noise)
    np.testing.assert_allclose([*depth.mean((1, 2)), way], 1, rtol=0, atol=tolerance)


@pytest.mark.parametrize("logits", [(2.0, -9.0), (-4.0, -9.0)])
def test_chunks_are_joined_by_the_sure_points_or_the_surest_tenth(logits, monkeypatch):
    depth, way = along_a_wall(monkeypatch, 12, logits=logits)
    np.testing.assert_allclose([*depth[:, :16].ravel(), way], 1, rtol=0, atol=1e-5)


def test_chunks_without_finite_points_stay_as_they_come(monkeypatch):
    depth, way = along_a_wall(monkeypatch, 12, noise=np.nan)
    assert len(depth) == 12 and np.isfinite(way)


def plane(_, images, *__):
    """The output of a network that sees a wall."""
    count, height, width, _ = images.shape
    y, x = np.mgrid[:height, :width].astype(np.float32)
    points = np.tile(np.dstack([x, y, 50 + 0 * x]), (count, 1, 1, 1))
    poses = np.tile(np.eye(4, dtype=np.float32), (count, 1, 1))
    return {"points": points, "local_points": points.copy(), "camera_poses": poses}


@pytest.mark.expensive
def test_the_parts_take_little_more_memory_than_their_result(monkeypatch):
    monkeypatch.setattr(chunks, "predict_scene", plane)
    images = np.ones((400, 32, 32, 3), np.uint8)
    peak, out = peak_of(lambda: chunks.predict_parts(None, images, 10, 2, None, None, False))
    assert peak < 1.3 * out["local_points"].nbytes
