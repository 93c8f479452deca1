"""eval.py around an exact network: it scores perfectly, and a mistake scores alike in any unit.

Resizing gives even an exact prediction an error. Relative errors in per cent on the street, for
depths of 2 to 2,000 m, predicted at 224 px for labels of 384 px:

                              dense labels  lidar rows  labels on 1 % of the pixels
depth   exact                 2.0           1.1         1.4
        blurred by one pixel  8.3           5.3         5.1
points  exact                 4.7           20          24
        blurred by one pixel  17            39          36
"""

import json
import re

import invariances
import numpy as np
import pytest
import street
from evaluations import CAMERAS, UNITS, ripple
from evaluations import run_eval as run_eval
from invariances import CHANGES, Change
from pi3_drive import GRID, Drive, run_with
from repetitions import long_only
from scipy.spatial.transform import Rotation
from street_files import files_in, lidar, off_outlines, scattered

from pi3 import eval as evaluation

pytestmark = pytest.mark.usefixtures("run_opencv_once")
LABELS = {"dense": None, "to 80 m": lambda depth: depth * (depth < 80), "lidar": lidar}
LABELS |= {"1 %": scattered, "off outlines": off_outlines}
TRIPOD = Change(travel=0.0, origin=(3.1, -0.7, 12.9))


@pytest.fixture
def score(tmp_path):
    """eval.py's scores of Pi3X, for three views with labels of a kind."""

    def score(labels: str, size, grid, *words, flaw: str = "") -> dict[str, float]:
        drive = Drive(street.drive(3), size, is_metric=True, scales=(1.0,), flaw=flaw)
        data = tmp_path / flaw / "my data"
        drive.write(data / "drive", range(3), range(3), LABELS[labels], camera=True)
        words = ["--data", data, "--out", tmp_path / "scores.json", *words]
        words += ["--no_check"] * bool(flaw)  # the data has passed with the exact network
        run_with("eval", drive.network(grid), *words, "--max_points", 3000)
        scores = json.loads((tmp_path / "scores.json").read_text())["all"]
        assert min(scores[name] for name in ("rra@5", "rta@5", "auc@30")) == 100
        assert max(scores[name] for name in ("ate", "rpe_trans", "metric_ate")) < 1e-3
        return scores

    return score


def above(scores: dict[str, float], **limits: float) -> dict[str, float]:
    return {name: scores[name] for name, limit in limits.items() if not scores[name] < limit}


@pytest.mark.expensive
@pytest.mark.parametrize("labels", ["dense", "lidar", *long_only("to 80 m")])
def test_scores_at_the_size_of_the_labels(labels, score):
    scores = score(labels, GRID, GRID)
    names = ["point_error", "acc", "comp", "abs_rel", "log_rmse", "metric_abs_rel"]
    assert not above(scores, **dict.fromkeys(names, 1e-3))
    assert min(scores[name] for name in ("delta1", "metric_delta1", "nc")) > 0.99


@pytest.mark.expensive
@pytest.mark.parametrize("labels", ["dense", *long_only("lidar", "1 %")])
def test_an_exact_network_ranks_above_blur_and_missing_poles(labels, score):
    size = (518, 294) if labels == "1 %" else (224, 126)  # for over 800 labels in a view
    exact = score(labels, size, size)
    for flaw, least in (("blur", 7 / size[0]), ("no poles", 0.05)):
        scores = score(labels, size, size, flaw=flaw)
        for name in ("abs_rel", "metric_abs_rel", "point_error"):
            assert exact[name] < 1e-3 and scores[name] > least, (flaw, name)


@pytest.mark.expensive
@pytest.mark.parametrize("labels", ["dense", "lidar", "1 %"])
def test_every_label_counts_if_the_network_sees_smaller_images(labels, score, tmp_path):
    """Outlines then leave a floor. With cubic interpolation of the depth its AbsRel is 20 %, and
    without a limit on the depth the point error of sparse labels is 97 %.
    """
    scores = score(labels, (384, 216), (224, 126))
    count = sum(np.count_nonzero(np.load(it)) for it in tmp_path.glob("my data/drive/depth/*"))
    assert scores["valid_pixels"] == count
    points = 0.06 if labels == "dense" else 0.3
    assert not above(scores, abs_rel=0.025, metric_abs_rel=0.025, point_error=points)


@pytest.mark.expensive
def test_smaller_images_cost_little_away_from_outlines(score, tmp_path):
    """Labels and predictions are up to half a pixel apart. On the road that is 1 % of the depth."""
    scores = score("off outlines", (384, 216), (224, 126), "--pictures", tmp_path / "pictures")
    limits = {"point_error": 0.03, "acc": 0.2, "comp": 0.2, "log_rmse": 0.1}
    assert not above(scores, **limits, abs_rel=0.015, metric_abs_rel=0.015)
    assert min(scores["delta1"], scores["metric_delta1"]) > 0.99
    assert files_in(tmp_path / "pictures") == {"drive_depth.png", "drive_map.png"}


# ------------------------------------------------------------------------------ cameras and units


def output_for(truth, is_exact=True):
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
def score_room(run_eval, tmp_path, monkeypatch):
    read_views = evaluation.read_views

    def run(change, *options, is_exact=True):
        read = []
        record = lambda *given: read.append(read_views(*given)) or read[-1]
        monkeypatch.setattr(evaluation, "read_views", record)
        monkeypatch.setattr(evaluation, "predict_scene", lambda *_: output_for(read[-1], is_exact))
        root = tmp_path / str(hash(change))
        if not root.exists():
            invariances.write_sequence(root / "room", change, 4)
        content, screen = run_eval(evaluation, root, "--max_points", 2000, "--scale_only", *options)
        validated = evaluation.sample_scores(output_for(read[-1], is_exact), read[-1])
        return content["all"], evaluation.summary([validated]), screen

    return run


@pytest.mark.expensive
@pytest.mark.parametrize(
    "name", [*CAMERAS, "wide", "skew", "12_bit", "utm_origin", "zoom", "tripod"]
)
def test_the_truth_scores_perfectly(name, score_room):
    change = (CHANGES | {"zoom": Change(zoom=1.6), "tripod": TRIPOD})[name]
    # At the files' own size, so that no resizing of the depth counts as an error
    width, height = (side // 28 * 14 for side in change.size)
    change = change._replace(size=(width, height), focal=tuple(np.divide(change.focal, 2)))
    scores, validated, _ = score_room(change, "--width", width)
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
def test_a_mistake_scores_alike_in_any_unit(change, score_room):
    options = ("--width", 112, "--align_pixels", 20_000)
    usual, found = (score_room(it, *options, is_exact=False) for it in (Change(), change))
    assert usual[0]["abs_rel"] > 0.05 and usual[0]["auc@30"] < 95
    for before, now in zip(usual[:2], found[:2], strict=True):
        assert before.keys() == now.keys()
        for key in before:
            is_length = re.search("^(ate|rpe_trans|acc|comp|(scale_)?(rmse|sq_rel))", key)
            expected = before[key] * (change.unit if is_length else 1)
            assert now[key] == pytest.approx(expected, rel=2e-3, abs=0), key


@pytest.mark.expensive
def test_what_a_tripod_does_not_define_is_left_out(score_room):
    scores, validated, screen = score_room(TRIPOD, "--width", 112, "--baselines", is_exact=False)
    for found in (scores, validated):
        assert 50 < found["auc@30"] < 95 and found["without_baseline"] == 100
        assert not {"rta@30", "sift_rta@30", "trans_deg", "ate", "rpe_trans"} & found.keys()
    assert scores["rpe_rot_deg"] > 1
    assert "no baseline" in screen and "ate and rpe_trans" in screen


@pytest.mark.expensive
def test_the_published_alignment_is_used_where_it_is_asked_for(score_room):
    options = (Change(unit=1000.0), "--width", 112, "--align_pixels", 2000)
    exact = score_room(*options, is_exact=False)[0]
    typed = score_room(*options, "--align_lr", 1e-4, "--max_distance", 0.1, is_exact=False)[0]
    assert typed["abs_rel"] != pytest.approx(exact["abs_rel"], rel=0.01)
    assert typed["acc"] != pytest.approx(exact["acc"], rel=1e-3)


@pytest.mark.expensive
def test_the_results_tell_if_points_were_sampled(score_room, monkeypatch):
    whole = score_room(Change(), "--width", 112, is_exact=False)[0]
    monkeypatch.setattr(evaluation.metrics, "SAMPLED", 1000)
    sampled = score_room(Change(), "--width", 112, is_exact=False)[0]
    assert "sampled_points" not in whole and sampled["sampled_points"] == 1000
    assert sampled["acc"] != whole["acc"]
    assert sampled["point_error"] == whole["point_error"]


@pytest.mark.expensive
def test_ignored_depth_and_frames_are_counted(score_room):
    _, _, screen = score_room(Change(), "--width", 112, "--max_depth", 3, "--max_frames", 3)
    share = np.mean([frame.depth >= 3 for frame in invariances.views(Change(), 4)[:3]])
    assert f"{100 * share:.3g} % of the depth is ignored: beyond 3 m" in screen
    assert "skipped 1 frame" in screen and "--max_frames" in screen
    with pytest.raises(ValueError, match="no results for --metrics depth"):
        score_room(Change(), "--width", 112, "--max_depth", 0.1, "--metrics", "depth")
