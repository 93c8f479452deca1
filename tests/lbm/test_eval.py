"""lbm/eval.py: which videos and points are scored, and what its JSON holds."""

import csv
import json
import math
import pickle
import re
import shutil
import threading
from types import SimpleNamespace

import invariances
import numpy as np
import pytest
import torch
from evaluations import SHAPES, forbidden
from evaluations import run_benchmark as run_benchmark
from evaluations import run_eval as run_eval
from invariances import CHANGES, Change
from runs import call, script
from systems import tiny_data
from tiny_lbm import small

from common.tools.results import Benchmark, read_protocols
from lbm import eval as evaluation
from lbm import held_out, infer, readers
from lbm.eval import both_ways, score, tracker
from lbm.metrics import REPORTED
from lbm.model import LBM
from lbm.weights import SMALL, load_model


def element(frames=4, points=3, seed=0) -> dict:
    rng = np.random.default_rng(seed)
    video = rng.integers(0, 256, (frames, 32, 48, 3), dtype=np.uint8)
    places, occluded = rng.random((points, frames, 2)), np.zeros((points, frames), bool)
    return {"video": video, "points": places, "occluded": occluded}


@pytest.mark.parametrize("cores", [1, 3])
def test_the_next_video_is_read_while_one_is_tracked(cores, tmp_path, monkeypatch):
    videos = {"a": element(9), "b": element(9, seed=1)}
    (tmp_path / "tapvid_davis.pkl").write_bytes(pickle.dumps(videos))
    expected = [readers.make_sample(it)["video"] for it in videos.values()]
    made = threading.Semaphore(0)
    tracked = []

    def make_sample(*arguments, original=readers.make_sample):
        made.release()
        return original(*arguments)

    def track(video, queries):
        if not tracked:
            assert all(made.acquire(timeout=30) for _ in videos)
        tracked.append(video)
        return evaluation.baselines.still(video, queries)

    monkeypatch.setattr(readers, "make_sample", make_sample)
    monkeypatch.setattr(held_out, "spare_cores", lambda: cores)
    assert list(score(track, str(tmp_path), "davis").samples) == ["a", "b"]
    assert np.array_equal(tracked, expected)


def test_a_failing_tracker_leaves_no_thread(tmp_path):
    videos = {name: element() for name in "abcde"}
    (tmp_path / "tapvid_davis.pkl").write_bytes(pickle.dumps(videos))
    before = set(threading.enumerate())
    with pytest.raises(ZeroDivisionError) as _kept:  # the traceback keeps the reading open
        score(lambda *_: 1 / 0, str(tmp_path), "davis")
    new = set(threading.enumerate()) - before
    assert not [it for it in new if not it.daemon]  # tqdm's monitor is a daemon


@pytest.mark.expensive
@pytest.mark.parametrize("query_mode", ["first", "strided"])
def test_videos_without_ground_truth_are_left_out_and_counted(tmp_path, query_mode):
    unseen = element(seed=1)
    unseen["occluded"][:] = True
    videos = {"a": element(), "b": unseen, "c": element(points=0)}
    (tmp_path / "tapvid_davis.pkl").write_bytes(pickle.dumps(videos))
    track = tracker(small().eval(), torch.device("cpu"))
    found = score(track, tmp_path, "davis", query_mode)
    alone = score(track, tmp_path, "davis", query_mode, limit=1)
    means = found.means
    assert (means["videos"], means["skipped"]) == (3, 2)
    assert [row["points"] for row in found.samples.values()] == [3, 0, 0]
    assert math.isfinite(means["aj"])
    assert all(means[name] == alone.means[name] for name in ("aj", "oa"))


@pytest.mark.expensive
def test_points_in_parts_and_with_a_penalty():
    model, sample, cpu = small().eval(), element(points=8), torch.device("cpu")
    queries = np.column_stack([np.zeros(8), sample["points"][:, 0] * (48, 32)]).astype(np.float32)
    track = lambda **options: tracker(model, cpu, **options)(sample["video"], queries)[0]
    free, near = track(), track(spatial_penalty=0.2)
    assert np.abs(track(chunk=3) - free).max() < 1e-3 and np.abs(near - free).max() > 1e-2
    # What is scored is what infer.py writes
    found = infer.track(model, sample["video"], queries)["tracks"]
    assert np.abs(found - free).max() < 1e-3


def test_frames_before_a_query_are_followed_backwards():
    """By a tracker that says where it started, plus the frames since then."""

    def track(video, queries):
        since = np.arange(len(video))[:, None] - queries[:, 0]
        return queries[None, :, 1:] + since[..., None], since >= 0

    queries = np.float32([[3, 10, 20], [0, 5, 5]])
    points, visible = both_ways(track)(np.zeros((6, 8, 8, 3), np.uint8), queries)
    assert visible.all()
    assert points[:, 0, 0].tolist() == [13, 12, 11, 10, 11, 12]
    assert points[:, 1, 1].tolist() == [5, 6, 7, 8, 9, 10]


@pytest.mark.expensive
@pytest.mark.parametrize(("name", "key"), [("mine", "mine"), ("weights", "weights_scores")])
def test_the_json_holds_the_scores_beside_what_was_scored(name, key, tmp_path):
    weights = shutil.copy(SMALL, tmp_path / f"{name}.safetensors")
    (tmp_path / "a.pkl").write_bytes(pickle.dumps({"a": element()}))
    words = "--checkpoint", weights, "--data", tmp_path / "a.pkl", "--no_check"
    script("lbm/eval.py", *words, "--out", tmp_path / "scores.json")
    found = json.loads((tmp_path / "scores.json").read_text())
    assert found.keys() == {key, "weights", "step", "averaged", "data", "options"}
    assert found["weights"] == str(weights) and found[key]["videos"] == 1
    assert found["options"]["memory_size"] == 20 and found["options"]["refine"] is False


class InFloat32(torch.nn.Sequential):
    def forward(self, x):
        with torch.autocast("cpu", enabled=False):
            return super().forward(x.float())


@pytest.mark.expensive
def test_a_layer_outside_autocast_keeps_its_exact_weights(tmp_path_factory, monkeypatch):
    model = load_model("small")
    fusion = model.backbone.fusion = InFloat32(model.backbone.fusion)
    exact = [weight.clone() for weight in fusion.parameters()]
    used = []
    fusion.register_forward_hook(lambda module, *_: used.append(list(module.parameters())))
    monkeypatch.setattr("lbm.inference.network.load_model", lambda *_, **__: model)
    videos = tiny_data(tmp_path_factory, "lbm") / "tapvid_davis.pkl"
    options = "--checkpoint small --device cpu --amp bf16 --no_check".split()
    assert call(evaluation.main, "--data", videos, *options) == 0
    torch.testing.assert_close(used[0], exact, rtol=0, atol=0)


# ------------------------------------------------ benchmarks, and the truth in place of the network


TAPVID = {  # file, videos, memory, published AJ
    "davis": ("tapvid_davis.pkl", 30, 20, "65.1"),
    "kinetics": ("0000_of_0010.pkl", 1144, 36, "53.4"),
    "robotap": ("robotap_split0.pkl", 265, 60, "61.4"),
}


def write_tapvid(path, counts=(1, 3)):
    """Videos of 4 frames with so many points, which stand still and appear in frame 1."""
    videos = {}
    for number, count in enumerate(counts):
        occluded = np.zeros((count, 4), bool)
        occluded[:, 0] = True
        video = np.zeros((4, 20, 30, 3), np.uint8)
        points = np.full((count, 4, 2), 0.25, np.float32)
        videos[f"video{number}"] = {"video": video, "points": points, "occluded": occluded}
    path.write_bytes(pickle.dumps(list(videos.values()) if "_of_" in path.name else videos))


@pytest.mark.parametrize("name", TAPVID)
def test_a_benchmark_has_the_published_settings(name, tmp_path, run_benchmark, monkeypatch):
    file, count, memory, published = TAPVID[name]
    write_tapvid(tmp_path / file)

    def tracker(model, device, dtype, chunk, spatial_penalty, refined):
        assert (model.memory_size, dtype, refined) == (memory, None, False)
        assert model.transformer.visibility_threshold == 0.8

        def track(video, queries):
            assert video.shape == (4, 256, 256, 3) and (queries == [1, 64, 64]).all()
            tracks = np.full((4, len(queries), 2), 64.0)
            return tracks, np.ones(tracks.shape[:2], bool)

        return track

    monkeypatch.setattr(evaluation, "tracker", tracker)
    monkeypatch.setattr(evaluation, "check", forbidden)
    content, screen = run_benchmark(evaluation, name, tmp_path)
    scores = content["benchmark"]["scores"]["this run"]
    assert scores == pytest.approx({"aj": 100, "delta_avg": 100, "oa": 100})
    incomplete = f"incomplete download: 2 of {count} videos"
    assert content["benchmark"]["deviations"] == [incomplete]
    assert screen.startswith(f"WARNING: {incomplete}")
    assert screen.endswith(f"NOT COMPARABLE: {incomplete}\n")
    assert ["aj", "100", published] in [line.split() for line in screen.splitlines()]
    assert "published: --checkpoint official, in arXiv 2509.16527" in screen


@pytest.mark.parametrize(
    "found, notes, deviations", [(1144, 1, 0), (1131, 2, 0), (1189, 2, 0), (1035, 1, 1)]
)
def test_kinetics_may_lack_some_clips_but_no_file(found, notes, deviations):
    options = read_protocols(evaluation.BENCHMARKS)["kinetics"].options
    benchmark = Benchmark(evaluation.BENCHMARKS, SimpleNamespace(benchmark="kinetics", **options))
    benchmark.check_count(found)
    assert (len(benchmark.notes), len(benchmark.deviations)) == (notes, deviations)


@pytest.mark.expensive
def test_typed_options_count_and_are_reported(tmp_path, run_benchmark):
    """With the real network."""
    write_tapvid(tmp_path / "tapvid_davis.pkl", [1] * 30)
    content, screen = run_benchmark(
        evaluation, "DAVIS", tmp_path, "--limit", 1, "--refine", "--amp", "off"
    )
    deviations = [
        "--refine is on; in the protocol it is off",
        "--limit is 1; in the protocol it is not set",
    ]
    assert content["benchmark"]["deviations"] == deviations
    assert "TAP-Vid DAVIS: 1 of 30 videos" in screen and content["small"]["refined"] is True


@pytest.mark.parametrize(
    "words, refined", [([], True), (["--benchmark", "davis", "--checkpoint", "base"], False)]
)
def test_the_table_says_whether_base_was_refined(words, refined, tmp_path, monkeypatch):
    write_tapvid(tmp_path / "tapvid_davis.pkl")
    monkeypatch.setattr(evaluation, "tracker", lambda *arguments: evaluation.baselines.still)
    out = tmp_path / "scores.csv"
    assert call(evaluation.main, "--data", tmp_path, "--no_check", "--out", out, *words) == 0
    row = next(csv.DictReader(out.read_text().splitlines()))
    assert row["refined"] == str(refined)
    assert row.get("deviations") == ("incomplete download: 2 of 30 videos" if words else None)


class Stop(BaseException):
    """Ends a command once it has shown what a test needs."""


def test_the_prior_that_the_weights_store_is_off(tmp_path, run_benchmark, monkeypatch):
    def inference(model, frames, queries, spatial_penalty):
        assert spatial_penalty == np.inf  # None would take the stored one
        raise Stop

    write_tapvid(tmp_path / "tapvid_davis.pkl")
    monkeypatch.setattr(LBM, "inference", inference)
    with pytest.raises(Stop):
        run_benchmark(evaluation, "davis", tmp_path)


@pytest.mark.parametrize("value, deviates", [("inf", False), (1000, True)])
def test_only_a_prior_is_a_deviation(value, deviates, tmp_path, run_benchmark, monkeypatch):
    write_tapvid(tmp_path / "tapvid_davis.pkl")
    monkeypatch.setattr(evaluation, "tracker", lambda *_: evaluation.baselines.still)
    _, screen = run_benchmark(evaluation, "davis", tmp_path, "--spatial_penalty", value)
    assert ("NOT COMPARABLE: --spatial_penalty" in screen) == deviates


@pytest.fixture
def score_truth(run_eval, tmp_path, monkeypatch):
    def run(change, visible=None, **more):
        places, seen = invariances.tracks(change)
        visible = seen if visible is None else visible
        shares = (places + 0.5) / np.float32(change.size)
        video = {"video": np.stack([it.image for it in invariances.views(change)])}
        video |= {"points": shares.transpose(1, 0, 2), "occluded": ~visible.T} | more
        (tmp_path / "room.pkl").write_bytes(pickle.dumps({"room": video}))
        track = lambda video, queries: (256 * shares, visible)
        monkeypatch.setattr(evaluation, "tracker", lambda *_: track)
        content, screen = run_eval(evaluation, tmp_path / "room.pkl")
        return content["small"], screen

    return run


@pytest.mark.expensive
@pytest.mark.parametrize("name", SHAPES)
def test_eval_scores_the_truth_perfectly(name, score_truth):
    scores, screen = score_truth(CHANGES[name])
    assert {scores[key] for key in REPORTED} == {100} and scores["error"] < 1e-4
    assert not re.search("left out|skipped|ignored|not available", screen)


@pytest.mark.expensive
def test_eval_leaves_out_what_the_data_does_not_define(score_truth):
    visible = np.zeros((6, 64), bool)
    visible[0] = True
    known = np.ones((64, 6), bool)
    known[:, 3:] = False
    scores, screen = score_truth(Change(), visible, known=known)
    assert scores["oa"] == 100 and scores["aj"] is None
    assert "(no point is visible after its query)" in screen
    assert "50 % of the labels" in screen
    with pytest.raises(ValueError, match="nothing could be evaluated"):
        score_truth(Change(), visible[::-1])
