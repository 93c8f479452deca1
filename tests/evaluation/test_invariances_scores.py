"""Scores and result files under changes with a known answer, with the ground truth in place of the
network: it scores perfectly, a fixed mistake scores the same in any unit, and files read back.
"""

import json
import pickle
import re
import shutil
from argparse import Namespace
from types import SimpleNamespace

import cv2
import invariances
import numpy as np
import pytest
import runs
import torch
from invariances import CHANGES, Change
from PIL import Image
from repetitions import one_of
from scipy.spatial.transform import Rotation

import lbm.eval
import moge.eval
import mvdiff.eval
import pi3.eval
import stereo.eval
import stereo.infer
from lbm.inference.results import Results
from lbm.inference.video import Video
from lbm.metrics import REPORTED
from moge.inference.results import write_geometry
from moge.nets.geometry import depth_to_points, smooth_normals
from moge.readers import read_instance, write_instance
from mvdiff.inference.results import write_views
from mvdiff.metrics import foreground, mask_iou
from pi3.inference.inputs import read_scene
from pi3.metrics import depth_errors
from pi3.readers import find_reader
from stereo.agreement import check, find_points

pytestmark = pytest.mark.usefixtures("run_opencv_once")

TRIPOD = Change(travel=0.0, origin=(3.1, -0.7, 12.9))
UNITS = (1e-6, 1e3)
SHAPES = ["portrait", "wide"]  # of the changes, all that matters to code that knows no camera
CAMERAS = ["portrait", "off_centre", "fx_not_fy", "unit_0.001", "unit_1000"]


@pytest.fixture
def evaluate(tmp_path, capsys):
    """Runs an eval.py with `small`; returns its result file and its output, which has no nan."""

    def run(module, data, *options):
        out = tmp_path / "scores.json"
        words = ["--checkpoint", "small", "--device", "cpu", "--no_check", "--out", out]
        capsys.readouterr()
        assert runs.call(module.main, "--data", data, *words, *options) == 0
        screen = capsys.readouterr().out
        assert not re.search(r"\bnan\b", screen)
        return json.loads(out.read_text()), screen

    return run


def ripple(shape):
    """Factors (H, W) that make a map wrong by up to a fifth."""
    rows, columns = np.indices(shape)
    return (1 + 0.2 * np.sin(rows / 9) * np.cos(columns / 13)).astype(np.float32)


# ------------------------------------------------------------------------------ pi3


def pi3_output(truth, is_exact=True):
    """The ground truth in a network's own frame and unit, or with fixed mistakes."""
    poses = np.linalg.inv(truth["poses"][0].astype(float)) @ truth["poses"]
    local = np.stack(list(map(invariances.unproject, truth["depth"], truth["intrinsics"])))
    unit = np.median(truth["depth"])
    local /= unit
    poses[:, :3, 3] /= unit
    if not is_exact:
        local *= ripple(local.shape[1:3])[..., None]
        steps = np.arange(len(poses))[:, None] ** 2
        poses[:, :3, :3] @= Rotation.from_euler("x", 1.3 * steps, degrees=True).as_matrix()
        poses[:, 1, 3] += 0.01 * steps[:, 0]
    points = np.einsum("nij,nhwj->nhwi", poses[:, :3, :3], local) + poses[:, None, None, :3, 3]
    found = {"camera_poses": poses, "local_points": local, "points": points}
    return {name: value.astype(np.float32) for name, value in found.items()}


@pytest.fixture
def score_pi3(evaluate, tmp_path, monkeypatch):
    read_views = pi3.eval.read_views

    def run(change, *options, is_exact=True):
        read = []
        record = lambda *given: read.append(read_views(*given)) or read[-1]
        monkeypatch.setattr(pi3.eval, "read_views", record)
        monkeypatch.setattr(pi3.eval, "predict_scene", lambda *_: pi3_output(read[-1], is_exact))
        root = tmp_path / str(hash(change))
        if not root.exists():
            invariances.write_sequence(root / "room", change, 4)
        content, screen = evaluate(pi3.eval, root, "--max_points", 2000, "--scale_only", *options)
        validated = pi3.eval.sample_scores(pi3_output(read[-1], is_exact), read[-1])
        return content["all"], pi3.eval.summary([validated]), screen

    return run


@pytest.mark.expensive
@pytest.mark.parametrize(
    "name", [*CAMERAS, "wide", "skew", "12_bit", "utm_origin", "zoom", "tripod"]
)
def test_pi3_scores_the_truth_perfectly(name, score_pi3):
    change = (CHANGES | {"zoom": Change(zoom=1.6), "tripod": TRIPOD})[name]
    # At the files' own size, so that no resizing of the depth counts as an error
    width, height = (side // 28 * 14 for side in change.size)
    change = change._replace(size=(width, height), focal=tuple(np.divide(change.focal, 2)))
    scores, validated, _ = score_pi3(change, "--width", width)
    lengths = ("ate", "rpe_trans", "acc", "comp", "rmse", "sq_rel")
    assert {"auc@30", "rpe_rot_deg", "nc", "abs_rel", "scale_abs_rel"} <= scores.keys()
    for key, value in [*scores.items(), *validated.items()]:
        key = key.removeprefix("scale_").removesuffix("_med")
        if "@" in key:
            assert value == 100, key
        elif key.startswith(("delta", "nc")):
            assert value > 0.999, key
        elif key not in ("frames", "valid_pixels", "without_baseline"):
            limit = 0.01 if key.endswith("deg") else 1e-4 * (change.unit if key in lengths else 1)
            assert value < limit, key


@pytest.mark.expensive
@pytest.mark.parametrize(
    "change", [*(Change(unit=unit) for unit in UNITS), CHANGES["utm_origin"]], ids=str
)
def test_pi3_scores_a_mistake_alike_in_any_unit(change, score_pi3):
    options = ("--width", 112, "--align_pixels", 20_000)
    usual, found = (score_pi3(it, *options, is_exact=False) for it in (Change(), change))
    assert usual[0]["abs_rel"] > 0.05 and usual[0]["auc@30"] < 95
    for before, now in zip(usual[:2], found[:2], strict=True):
        assert before.keys() == now.keys()
        for key in before:
            is_length = re.search("^(ate|rpe_trans|acc|comp|(scale_)?(rmse|sq_rel))", key)
            expected = before[key] * (change.unit if is_length else 1)
            assert now[key] == pytest.approx(expected, rel=2e-3, abs=0), key


@pytest.mark.parametrize("unit", [1.0, 1e-3, *UNITS])
def test_pi3_removes_scale_and_shift_but_no_inversion(unit):
    depth = invariances.view(Change(unit=unit), 0.0).depth[::2, ::2]
    assert depth_errors(depth / unit - 1.2, depth, exact=True)["abs_rel"] < 1e-6
    assert depth_errors(9 - depth / unit, depth, exact=True)["abs_rel"] > 0.1


@pytest.mark.expensive
def test_pi3_leaves_out_what_a_tripod_does_not_define(score_pi3):
    scores, validated, screen = score_pi3(TRIPOD, "--width", 112, "--baselines", is_exact=False)
    for found in (scores, validated):
        assert 50 < found["auc@30"] < 95 and found["without_baseline"] == 100
        assert not {"rta@30", "sift_rta@30", "trans_deg", "ate", "rpe_trans"} & found.keys()
    assert scores["rpe_rot_deg"] > 1
    assert "100 % of the view pairs have no baseline" in screen
    assert "skipping ate and rpe_trans" in screen


def test_pi3_scores_repeated_views_by_rotation_unless_published():
    poses = np.stack([invariances.view(Change(), time).pose for time in (0.0, 0.0, 1.0)])
    truth = {"poses": poses, "points": np.zeros((3, 2, 2, 3)), "mask": np.zeros((3, 2, 2), bool)}
    out = {"camera_poses": poses, "points": truth["points"]}
    now, then = (pi3.eval.summary([pi3.eval.sample_scores(out, truth, it)]) for it in (False, True))
    assert now["auc@30"] == now["rta@30"] == 100
    assert now["without_baseline"] == pytest.approx(100 / 3)
    assert then["auc@30"] == pytest.approx(200 / 3) and "without_baseline" not in then


@pytest.mark.slow
def test_a_pi3_run_on_a_tripod_keeps_its_measure(tmp_path):
    for name in ("one", "val/two"):
        folder = invariances.write_sequence(tmp_path / "data" / name, TRIPOD, 4)
        shutil.rmtree(folder / "depth")
    words = ["pi3/train.py", "--config", "pi3/configs/own.yaml", "--init", "small", "workers=0"]
    words += ["--data", tmp_path / "data", f"workspace={tmp_path / 'run'}", "data.check=false"]
    words += ["data.replay=0", "val.keep=off", "val.samples.folder=2", "batch_size=4"]
    runs.script(*words, "max_steps=1")
    said = runs.script(*words, "max_steps=2")
    assert "re-evaluating" not in said and not re.search(r"\bnan\b", said)
    progress = json.loads((tmp_path / "run/progress.json").read_text())
    last, best = (progress["scores"][str(step)]["own"] for step in (2, progress["best"]))
    assert last["auc@30"] > 20 and "trans_deg" not in last
    words = ["--checkpoint", tmp_path / "run", "--data", tmp_path / "data/val", "--no_check"]
    runs.script("pi3/eval.py", *words, "--metrics", "pose", "--out", tmp_path / "scores.json")
    table = json.loads((tmp_path / "scores.json").read_text())["table"]
    assert table["auc@30"] == pytest.approx(best["auc@30"])


@pytest.mark.expensive
def test_pi3_keeps_the_published_alignment_where_it_is_asked_for(score_pi3):
    options = (Change(unit=1000.0), "--width", 112, "--align_pixels", 2000)
    exact = score_pi3(*options, is_exact=False)[0]
    typed = score_pi3(*options, "--align_lr", 1e-4, "--max_distance", 0.1, is_exact=False)[0]
    assert typed["abs_rel"] != pytest.approx(exact["abs_rel"], rel=0.01)
    assert typed["acc"] != pytest.approx(exact["acc"], rel=1e-3)


@pytest.mark.expensive
def test_pi3_eval_sees_the_views_of_infer(tmp_path):
    folder = invariances.write_sequence(tmp_path / "room", Change(), 4)
    for name, other in (("001", "portrait"), ("002", "wide")):
        frame = invariances.view(CHANGES[other], int(name) / 3)
        invariances.write_image(folder / "color" / f"{name}.png", frame.image)
        np.save(folder / "depth" / f"{name}.npy", frame.depth)
        np.savetxt(folder / "intrinsics" / f"{name}.txt", frame.K)
    reader = find_reader(tmp_path)
    truth = pi3.eval.read_views(reader, 0, [0, 1, 2, 3], 0, 30_000)
    photos = sorted(folder.glob("color/*"))
    assert np.array_equal(truth["images"], read_scene(photos, None, 4, 30_000).images)
    assert np.median(invariances.off_surface(truth["points"]), (1, 2)).max() < 0.01
    for full, small in zip(truth["maps"], truth["depth"], strict=True):
        assert np.median(np.abs(cv2.resize(full, small.shape[::-1]) / small - 1)) < 0.01


@pytest.mark.expensive
def test_pi3_counts_what_it_leaves_out(score_pi3):
    _, _, screen = score_pi3(Change(), "--width", 112, "--max_depth", 3, "--max_frames", 3)
    share = np.mean([frame.depth >= 3 for frame in invariances.views(Change(), 4)[:3]])
    assert f"{100 * share:.3g} % of the depth is ignored: beyond 3 m" in screen
    assert "skipped 1 frame after the first 3" in screen
    with pytest.raises(ValueError, match="no results for --metrics depth"):
        score_pi3(Change(), "--width", 112, "--max_depth", 0.1, "--metrics", "depth")


# ------------------------------------------------------------------------------ moge


def normalised(frame):
    """Intrinsics as moge has them."""
    K = frame.K * [[1, 0, 1], [1, 1, 1], [1, 1, 1]] + [[0, 0, 0.5], [0, 0, 0.5], [0, 0, 0]]
    return np.float32(K / np.array([*frame.depth.shape[::-1], 1])[:, None])


@pytest.fixture
def score_moge(evaluate, tmp_path, monkeypatch):
    """The method knows the depth of the image that infer.py would give it, and of no other."""

    def run(change, *options, depth=None, factor=1.0):
        frame = invariances.view(change, 0.0)
        depth = frame.depth if depth is None else depth
        root = tmp_path / str(hash(change))
        write_instance(root / "room", frame.image, depth, normalised(frame))
        (root / ".index.txt").write_text("room\n")

        def method(image, intrinsics):
            if "--width" not in options:
                assert np.abs(image - frame.image.astype(float)).mean() < 3
            K = torch.from_numpy(normalised(frame))
            found = cv2.resize(np.nan_to_num(depth, nan=1.0) * factor, image.shape[1::-1])
            found = torch.from_numpy(found)
            points = depth_to_points(found, K)
            normal = smooth_normals(
                points[None] / found.mean(), np.floor_divide(found.shape, 4).tolist()
            )[0]
            return {
                "depth_metric": found,
                "points_metric": points,
                "normal": normal,
                "intrinsics": K,
            }

        monkeypatch.setattr(moge.eval, "predictor", lambda *_, **__: method)
        content, screen = evaluate(moge.eval, root, "--sharp", "--depth_unit", 1, *options)
        scores = content["results"][root.name]["small"]
        del scores["seconds"]
        return scores, screen

    return run


@pytest.mark.expensive
@pytest.mark.parametrize("name", [*CAMERAS, "wide", "skew"])
def test_moge_scores_the_truth_perfectly(name, score_moge):
    scores, screen = score_moge(CHANGES[name])
    assert {"depth_metric.rel", "normal.mae", "boundary.radius1_f1"} <= scores.keys()
    for key, value in scores.items():
        best = float(key.endswith(("delta1", "f1")))
        assert abs(value - best) < (0.1 if key == "normal.mae" else 1e-3), key
    assert "labels are ignored" not in screen


@pytest.mark.expensive
@pytest.mark.parametrize("unit", UNITS)
def test_moge_scores_a_mistake_alike_in_any_unit(unit, score_moge):
    factor = ripple((192, 256))
    usual, _ = score_moge(Change(), factor=factor)
    found, _ = score_moge(Change(), "--depth_unit", unit, factor=unit * factor)
    assert usual["depth_scale_invariant.rel"] > 0.05
    assert found == pytest.approx(usual, rel=5e-3, abs=1e-5)


@pytest.mark.expensive
def test_moge_leaves_out_what_the_data_does_not_define(score_moge):
    depth = np.full((192, 256), np.nan, np.float32)
    depth[::3, ::3] = 2.0
    scores, screen = score_moge(Change(), "--baselines", depth=depth)
    assert not [key for key in scores if key.startswith(("normal", "boundary"))]
    assert "normal.mae is not available for 1 of 1 images: their depth is too sparse" in screen
    assert "boundary.radius1_f1 is not available for 1 of 1 images" in screen


@pytest.mark.expensive
def test_moge_scores_low_edges_perfectly_unless_published(score_moge, tmp_path):
    depth = np.full((192, 256), 2.0, np.float32)
    depth[:, 100:] = 2.2
    assert score_moge(Change(), depth=depth)[0]["boundary.radius1_f1"] == pytest.approx(1)
    entry = moge.eval.open_set(
        {"path": str(tmp_path / str(hash(Change()))), "has_sharp_boundary": 1}
    )
    method = lambda *_: {"depth_scale_invariant": torch.from_numpy(depth)}
    (row,) = moge.eval.score({"truth": method}, entry, torch.device("cpu"))
    assert row["boundary.radius1_f1"] < 0.2


@pytest.mark.expensive
def test_moge_counts_what_it_leaves_out(score_moge):
    """The square view lacks a quarter of the image."""
    _, screen = score_moge(Change(), "--width", 96, "--height", 96)
    share = re.search(r"([\d.]+) % of the labels are ignored", screen)
    assert float(share[1]) == pytest.approx(25, abs=1)
    with pytest.raises(ValueError, match="nothing could be evaluated: no image has readable depth"):
        score_moge(Change(), depth=np.full((192, 256), np.nan, np.float32))


@pytest.mark.parametrize("name", [*CAMERAS, "wide", "far_pixel"])
def test_moge_results_give_the_points(name, tmp_path):
    frame = invariances.view(CHANGES.get(name, Change()), 0.0)
    depth = frame.depth.copy()
    depth[0, 0] *= 1e6 if name == "far_pixel" else 1
    points = invariances.unproject(depth, frame.K).astype(np.float32)
    mask = np.ones(depth.shape, bool)
    out = {"depth": depth, "points": points, "mask": mask, "intrinsics": normalised(frame)}
    out["normal"] = np.zeros_like(points)
    args = Namespace(maps=True, ply=False, glb=False)
    line = write_geometry(tmp_path, frame.image, out, mask, args, "")
    assert "WARNING" not in line
    stored = read_instance(tmp_path)
    for found in (np.load(tmp_path / "depth.npy"), stored["depth"]):
        again = depth_to_points(torch.from_numpy(found), torch.from_numpy(stored["intrinsics"]))
        error = np.linalg.norm(again.numpy() - np.load(tmp_path / "points.npy"), axis=-1)
        assert (error / depth).max() < 1e-3


# ------------------------------------------------------------------------------ stereo


def know_disparities(monkeypatch, change, shift=0.0):
    """Let the network find the true disparities of `write_pairs`, plus a shift."""
    pairs = [invariances.pair(change, time) for time in (0.0, 1.0)]

    def match(model, left, *_):
        distance = lambda pair: np.abs(pair[0].image - left.astype(float)).mean()
        return min(pairs, key=distance)[2] + np.float32(shift)

    monkeypatch.setattr("stereo.inference.network.match", match)


@pytest.mark.expensive
@pytest.mark.parametrize("name", [*SHAPES, "12_bit"])
def test_stereo_scores_the_truth_perfectly(name, evaluate, tmp_path, monkeypatch):
    know_disparities(monkeypatch, CHANGES[name])
    content, screen = evaluate(stereo.eval, invariances.write_pairs(tmp_path / "d", CHANGES[name]))
    for mean in ("per_image", "per_pixel"):
        assert set(content["small"][mean].values()) == {0}
    assert not re.search("left out|skipped|ignored|not available", screen)


@pytest.mark.expensive
def test_stereo_counts_labels_that_it_ignores_or_cannot_reach(evaluate, tmp_path, monkeypatch):
    change = Change(focal=(900.0, 900.0))
    know_disparities(monkeypatch, change)
    data = invariances.write_pairs(tmp_path / "d", change)
    truth = np.stack([invariances.pair(change, time)[2] for time in (0.0, 1.0)])
    share = f"{100 * np.mean(truth >= 64):.3g} %"
    assert (
        f"{share} of the labels are ignored"
        in evaluate(stereo.eval, data, "--max_disparity", 64)[1]
    )
    screen = evaluate(stereo.eval, data, "--scale", 1)[1]
    assert f"{share} of the labels are outside the search range" in screen
    assert "--max_disp" not in screen
    fitting = 0.9 * 64 / truth.max()
    assert "WARNING" not in evaluate(stereo.eval, data, "--scale", fitting)[1]
    assert "WARNING" not in evaluate(stereo.eval, data, "--max_disp", 64)[1]
    with pytest.raises(ValueError, match="100 % of the labels are ignored"):
        evaluate(stereo.eval, data, "--max_disparity", 2)
    know_disparities(monkeypatch, change, np.nan)
    with pytest.raises(ValueError, match="small: the prediction is not finite"):
        evaluate(stereo.eval, data)


@pytest.mark.expensive
def test_stereo_counts_negative_labels(evaluate, tmp_path, monkeypatch):
    know_disparities(monkeypatch, Change())
    data = invariances.write_pairs(tmp_path / "d", Change())
    truth = np.load(data / "disparity/000.npy")
    truth[:96] *= -1
    np.save(data / "disparity/000.npy", truth)
    assert "25 % of the labels are ignored: they are negative" in evaluate(stereo.eval, data)[1]


def infer_stereo(capsys, data, out, *options):
    capsys.readouterr()
    images = [data / side / "000.png" for side in ("left", "right")]
    words = ["--checkpoint", "small", "--device", "cpu", "--out", out, *options]
    assert runs.call(stereo.infer.main, *images, *words) == 0
    return capsys.readouterr().out


@pytest.mark.expensive
@pytest.mark.parametrize("name", [*CAMERAS, "12_bit"])
def test_stereo_results_give_the_depth(name, tmp_path, monkeypatch, capsys):
    change = CHANGES[name]
    know_disparities(monkeypatch, change)
    left, _, truth = invariances.pair(change, 0.0)
    baseline = invariances.BASELINE * change.unit
    (tmp_path / "K.txt").write_text(f"{' '.join(map(str, left.K.ravel()))}\n{baseline}\n")
    camera = ["--intrinsics", tmp_path / "K.txt", "--baseline", baseline, "--z_far", "inf"]
    data = invariances.write_pairs(tmp_path / "d", change)
    screen = infer_stereo(capsys, data, tmp_path / "out", *camera, "--remove_invisible", 0)
    assert "feature matches" not in screen
    assert np.array_equal(cv2.imread(str(tmp_path / "out/000.pfm"), -1), truth)
    np.testing.assert_allclose(np.load(tmp_path / "out/000_depth.npy"), left.depth, 1e-5)
    content = (tmp_path / "out/000.ply").read_bytes().partition(b"end_header\n")[2]
    points = np.frombuffer(content, [("place", "<f4", 3), ("colour", "u1", 3)])["place"]
    expected = invariances.unproject(left.depth, left.K).reshape(-1, 3)
    np.testing.assert_allclose(points, expected, atol=1e-4 * change.unit)


@pytest.mark.expensive
@pytest.mark.parametrize("format", one_of(["pfm", "npz", "png"], "png"))
def test_stereo_negative_disparities_read_back_or_are_refused(
    format, tmp_path, monkeypatch, capsys
):
    truth = np.tile(np.linspace(20, -20, 256, dtype=np.float32).round(), (192, 1))
    monkeypatch.setattr("stereo.inference.network.match", lambda *_: truth + 32)
    data = invariances.write_pairs(tmp_path / "d", Change())
    words = [capsys, data, tmp_path / "out", "--x_offset", 32, "--format", format]
    file = tmp_path / f"out/000.{format}"
    if format == "png":
        with pytest.raises(ValueError, match=f"{100 * np.mean(truth < 0):.3g} % .*--format pfm"):
            infer_stereo(*words)
        assert not file.exists()
        truth[1:] = np.abs(truth[1:])  # under 1 % are stored as unknown
        infer_stereo(*words)
        found = cv2.imread(str(file), -1)
        assert np.array_equal(found == 0, truth < 0)
        assert np.abs(found / 256 - truth)[truth >= 0].max() <= 1 / 256
    elif format == "pfm":
        infer_stereo(*words)
        assert np.array_equal(cv2.imread(str(file), -1), truth)
    else:
        infer_stereo(*words)
        assert np.array_equal(np.load(file)["disparity"], truth)
        assert np.load(file)["visible"][0, [5, 128, 250]].tolist() == [False, True, False]


@pytest.mark.expensive
@pytest.mark.parametrize(
    "turns, way, x_offset", [(1, "clockwise", 16), (-1, "counterclockwise", 0)]
)
def test_stereo_refuses_a_vertical_pair(turns, way, x_offset, tmp_path, capsys):
    """np.rot90 turns counterclockwise, so the advice undoes it."""
    left, right, truth = invariances.pair(Change())
    views = [np.rot90(it.image, turns).copy() for it in (left, right)]
    for side, image in zip(("left", "right"), views, strict=True):
        invariances.write_image(tmp_path / side / "000.png", image)
    with pytest.raises(ValueError, match=f"vertical pair.* 90 degrees {way}"):
        infer_stereo(capsys, tmp_path, tmp_path / "out", "--iters", 1, "--x_offset", x_offset)
    assert f"90 degrees {way}" in check(*views, np.rot90(truth, turns)).fault


def test_stereo_notices_a_slanted_baseline():
    turn = cv2.getRotationMatrix2D((128, 96), 45, 1.3)
    views = [cv2.warpAffine(it.image, turn, (256, 192)) for it in invariances.pair(Change())[:2]]
    points = find_points(*views)
    assert not points.are_rectified() and not points.turn_needed()


# ------------------------------------------------------------------------------ lbm


@pytest.fixture
def score_lbm(evaluate, tmp_path, monkeypatch):
    def run(change, visible=None, **more):
        places, seen = invariances.tracks(change)
        visible = seen if visible is None else visible
        shares = (places + 0.5) / np.float32(change.size)
        video = {"video": np.stack([it.image for it in invariances.views(change)])}
        video |= {"points": shares.transpose(1, 0, 2), "occluded": ~visible.T} | more
        (tmp_path / "room.pkl").write_bytes(pickle.dumps({"room": video}))
        track = lambda video, queries: (256 * shares, visible)
        monkeypatch.setattr(lbm.eval, "tracker", lambda *_: track)
        content, screen = evaluate(lbm.eval, tmp_path / "room.pkl")
        return content["small"], screen

    return run


@pytest.mark.expensive
@pytest.mark.parametrize("name", SHAPES)
def test_lbm_scores_the_truth_perfectly(name, score_lbm):
    scores, screen = score_lbm(CHANGES[name])
    assert {scores[key] for key in REPORTED} == {100} and scores["error"] < 1e-4
    assert not re.search("left out|skipped|ignored|not available", screen)


@pytest.mark.expensive
def test_lbm_leaves_out_what_the_data_does_not_define(score_lbm):
    visible = np.zeros((6, 64), bool)
    visible[0] = True
    known = np.ones((64, 6), bool)
    known[:, 3:] = False
    scores, screen = score_lbm(Change(), visible, known=known)
    assert scores["oa"] == 100 and scores["aj"] is None
    assert "(no point is visible after its query)" in screen
    assert "50 % of the labels are ignored" in screen
    with pytest.raises(ValueError, match="nothing could be evaluated"):
        score_lbm(Change(), visible[::-1])


@pytest.mark.parametrize("name", one_of(SHAPES, "portrait"))
def test_lbm_results_agree(name, tmp_path):
    frames = invariances.write_video(tmp_path / "room", CHANGES[name]) / "frames"
    places, visible = invariances.tracks(CHANGES[name])
    found = {"tracks": places + 0.5, "visible": visible, "uncertainty": 0 * places[..., 0]}
    queries = np.column_stack([np.zeros(64), found["tracks"][0]])
    args = SimpleNamespace(points=None, onnx=None, config=None, overwrite=False, csv=True)
    vars(args).update(out=tmp_path / "out", labels=tmp_path / "labels", no_video=True)
    video = Video(frames)
    results = Results(args, video, queries)
    assert len(list(video)) == 6
    results.write(found)
    for file in (args.out / "tracks.npz", args.labels / "frames/tracks.npz"):
        stored = np.load(file)
        np.testing.assert_allclose(stored["tracks"] - stored["pixel_center"], places, atol=1e-4)
        assert np.array_equal(stored["visible"], visible)
    table = np.loadtxt(args.out / "tracks.csv", delimiter=",", skiprows=1).reshape(6, 64, 5)
    np.testing.assert_allclose(table[..., 2:4], found["tracks"], atol=1e-4)
    assert np.array_equal(table[..., 4], visible)


# ------------------------------------------------------------------------------ mvdiff


@pytest.fixture
def score_mvdiff(evaluate, tmp_path, tmp_path_factory, monkeypatch):
    """Scores generated objects, whose RGBA images `change` edits."""

    def run(change=None, generate=lambda batch: (batch["targets"] / 2 + 0.5).clamp(0, 1)):
        source = runs.generated(tmp_path_factory, "mvdiff", "--scenes", "2")
        for file in source.rglob("*.png"):
            image = np.array(Image.open(file))
            copy = tmp_path / "objects" / file.relative_to(source)
            copy.parent.mkdir(parents=True, exist_ok=True)
            Image.fromarray(change(image, file.name) if change else image).save(copy)
        monkeypatch.setattr(mvdiff.eval, "sampler", lambda *_: generate)
        content, screen = evaluate(mvdiff.eval, tmp_path / "objects", "--guidance", 1)
        return content["guidance 1"]["mean"], screen

    return run


def half_white(image, name):
    if name.startswith("rgb"):
        image[: len(image) // 2, :, :3] = 255
    return image


@pytest.mark.expensive
def test_mvdiff_scores_the_truth_perfectly(score_mvdiff):
    """Even where an object is as white as the background."""
    scores, screen = score_mvdiff(half_white)
    best = {"psnr": 100, "psnr_unseen": 100, "normal_deg": 0, "normal_median": 0, "empty_masks": 0}
    keys = {"normal error (deg) ↓": "normal_deg", "novel-view PSNR (dB) ↑": "psnr_unseen"}
    titles = re.findall(r"^(\S.*?) +[\d.]+ ±", screen, re.MULTILINE)
    shown = [keys.get(title, title) for title in titles]
    assert {"overlap_normal", "overlap_color", "overlap_both", "ssim", *best} <= set(shown)
    for key in shown:
        assert scores[key] == pytest.approx(best.get(key, 1), abs=1e-4), key
    assert "reframe" not in screen
    assert scores["unjudged"] > 0.2 and "the overlap metrics ignore" in screen


@pytest.mark.expensive
def test_mvdiff_overlaps_notice_a_mistake(score_mvdiff):
    plain = []

    def shifted(batch: dict) -> torch.Tensor:
        images = batch["targets"].roll(5, -1) / 2 + 0.5
        for normals, rgba in zip(images[:, 0], batch["rgba"][:, 0], strict=True):
            plain.append(mask_iou(foreground(normals), rgba[..., 3] > 127).mean().item())
        return images

    scores, _ = score_mvdiff(generate=shifted)
    assert scores["overlap_normal"] == pytest.approx(np.mean(plain), abs=0.03)
    assert scores["overlap_normal"] < 0.9
    with pytest.raises(ValueError, match="nothing could be evaluated"):
        score_mvdiff(generate=lambda batch: batch["targets"] * torch.nan)


def test_mvdiff_views_read_back(tmp_path):
    normals = torch.nn.functional.normalize(torch.randn(1, 1, 3, 16, 16), dim=2)
    images = torch.cat([normals / 2 + 0.5, torch.rand(1, 1, 3, 16, 16)])
    images[..., :4] = 1.0
    write_views(tmp_path, images, ("normal", "color"), ("front",), 1.0, False)
    for name, image in zip(("normals", "rgb"), images[:, 0], strict=True):
        found = np.array(Image.open(tmp_path / f"{name}_000_front.png")) / 255
        assert np.abs(found[..., :3] - image.permute(1, 2, 0).numpy()).max() < 0.51 / 255
        assert found[:, 4:, 3].all() and not found[:, :4, 3].any()
