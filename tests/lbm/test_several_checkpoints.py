"""lbm/eval.py --checkpoint A B, and which videos it and a run's validation score."""

import csv
import json
import pickle
import shlex
import shutil
import weakref
from pathlib import Path

import numpy as np
import pytest
from evaluations import forbidden
from fine_tunings import fine_tune
from lbm_clips import save, smooth
from repetitions import repetition
from runs import call, run, script

from common.files.images import write_image
from lbm import eval as evaluation
from lbm import held_out
from lbm.baselines import still
from lbm.inference import network
from lbm.weights import load_model, save_model


@pytest.fixture(scope="module")
def brief(tmp_path_factory) -> Path:
    """`small`, stored with a memory of one frame."""
    path = tmp_path_factory.mktemp("weights") / "brief.safetensors"
    model = load_model("small")
    model.inference_settings = {"memory_size": 1}
    save_model(model, path)
    return path


def write_clips(root: Path, *names: str, hidden: str = "") -> Path:
    """Walls that slide by for three frames. In the clip `hidden`, all points vanish at once."""
    for seed, name in enumerate(names):
        rng = np.random.default_rng(seed)
        wall = smooth(rng, 64, 72)
        for t in range(3):
            write_image(root / name / f"frames/{t:03d}.png", wall[:, 2 * t : 2 * t + 64])
        coords = rng.uniform(12, 52, (8, 1, 2)) - [[0, 0], [2, 0], [4, 0]]
        is_hidden = np.tile([False, name == hidden, name == hidden], (8, 1))
        save(root / name, {"coords": coords, "visibility": is_hidden})
    return root


@pytest.fixture
def data(tmp_path) -> Path:
    return write_clips(tmp_path / "set", "a", "b")


@pytest.fixture
def unmoved(monkeypatch):
    monkeypatch.setattr(evaluation, "tracker", lambda *_: still)


def evaluate(data: Path, *checkpoints: object, more: tuple = ()) -> dict:
    out = data.with_name("scores.json")
    words = "--data", data, "--checkpoint", *checkpoints, "--no_check", *more, "--out", out
    assert call(evaluation.main, *words) == 0
    return json.loads(out.read_text())


def without_times(content: dict) -> dict:
    is_method = lambda it: isinstance(it, dict) and "fps" in it
    return {key: it | {"fps": 0} if is_method(it) else it for key, it in content.items()}


@pytest.mark.expensive
def test_each_checkpoint_scores_as_it_does_alone(data, brief, capsys):
    joint = evaluate(data, brief, "small", brief, more=("--baselines",))
    assert capsys.readouterr().out.count("AJ") == 1
    assert list(joint["checkpoints"]) == ["brief", "small", "brief (3)"]
    for label, name, memory in (("brief", brief, 1), ("small", "small", 20)):
        alone = evaluate(data, name, more=("--baselines",))
        assert without_times(joint["checkpoints"][label]) == without_times(alone)
        assert alone["options"]["memory_size"] == memory
    differences = joint["comparison"][str(data)]["differences"]
    assert all(
        it == {"difference": 0, "standard_error": 0} for it in differences["brief (3)"].values()
    )
    assert differences["small"]["error"]["difference"] != 0


@pytest.mark.expensive
def test_two_ranks_compare_as_one_does(data, brief, tmp_path):
    words = "--data", data, "--checkpoint", "small", brief, "--no_check"
    assert run("lbm/eval.py", *words, "--out", tmp_path / "two.json", ranks=2).count("AJ") == 1
    (two,) = json.loads((tmp_path / "two.json").read_text())["comparison"].values()
    (one,) = evaluate(data, "small", brief)["comparison"].values()
    assert two["samples"] == 2
    assert two["differences"]["brief"]["error"] == pytest.approx(
        one["differences"]["brief"]["error"]
    )


def test_one_network_is_in_memory_at_a_time(data, brief, unmoved, monkeypatch):
    weights = []

    def load(name):
        assert not any(weight() for weight in weights)
        model = load_model(name)
        weights.append(weakref.ref(model.backbone))
        return model

    monkeypatch.setattr(network, "load_model", load)
    evaluate(data, "small", brief)
    assert len(weights) == 4


def test_the_csv_has_each_method_once(data, brief, unmoved, tmp_path):
    weights = shutil.copy(brief, tmp_path / "weights.safetensors")
    words = "--data", data, "--checkpoint", "small", "--checkpoint", weights, "--baselines"
    assert (
        call(evaluation.main, *words, "--no_check", "--limit", 1, "--out", tmp_path / "a.csv") == 0
    )
    methods = [
        row["method"] for row in csv.DictReader((tmp_path / "a.csv").read_text().splitlines())
    ]
    assert methods == ["points never move", "Lucas-Kanade (OpenCV)", "small", "weights_scores"]


def test_each_checkpoint_has_its_result_on_a_benchmark(data, brief, unmoved):
    contents = evaluate(data, "small", brief, more=("--benchmark", "davis"))["checkpoints"]
    assert [it["benchmark"]["checkpoint"] for it in contents.values()] == ["small", str(brief)]
    assert [it["options"]["memory_size"] for it in contents.values()] == [20, 20]


def test_a_wrong_name_is_refused_before_the_data_is_opened(data, monkeypatch):
    monkeypatch.setattr(held_out, "open_clips", forbidden)
    with pytest.raises(FileNotFoundError, match=r"gone\.pt"):
        evaluate(data, "small", "gone.pt")


def test_a_failure_is_no_gain(data, brief, monkeypatch):
    factors = iter([1, 1, 1, np.nan])

    def track(video, queries):
        points, visible = still(video, queries)
        return points * next(factors), visible

    monkeypatch.setattr(evaluation, "tracker", lambda *_: track)
    (compared,) = evaluate(data, "small", brief)["comparison"].values()
    assert compared["differences"]["brief"]["error"]["difference"] is None
    assert compared["differences"]["brief"]["aj"]["difference"] < 0


def test_a_video_without_points_to_find_counts_only_for_occlusion(brief, tmp_path, monkeypatch):
    """Its AJ is 0 for the first checkpoint, and undefined for the second, which is right."""
    data = write_clips(tmp_path / "set", "a", "b", hidden="b")
    shown = iter([True, True, True, False])

    def track(video, queries):
        points, visible = still(video, queries)
        return points, visible & next(shown)

    monkeypatch.setattr(evaluation, "tracker", lambda *_: track)
    (compared,) = evaluate(data, "small", brief)["comparison"].values()
    assert compared["differences"]["brief"]["aj"]["difference"] == 0
    assert compared["differences"]["brief"]["oa"]["difference"] == 50


@pytest.mark.parametrize(
    "names, units",
    [("0000 0001 0002", 3), ("a_0000 a_0012 b_0000", 2), ("a_0000 a_0012 a_0024", 1)],
)
def test_the_clips_of_one_video_are_one_unit_of_the_error(names, units, brief, unmoved, tmp_path):
    data = write_clips(tmp_path / "set", *names.split())
    (compared,) = evaluate(data, "small", brief)["comparison"].values()
    assert (compared["samples"], compared["units"]) == (3, units)
    assert (compared["differences"]["brief"]["aj"]["standard_error"] is None) == (units == 1)


# ------------------------------------------------------------------------------ the scored videos


@pytest.mark.parametrize("is_pickle", [False, True])
def test_copies_are_dropped_before_the_limit(is_pickle, tmp_path):
    root = write_clips(tmp_path / "set", *"abcde")
    if is_pickle:
        video = {"video": np.zeros((2, 8, 8, 3), np.uint8), "points": np.full((1, 2, 2), 0.5)}
        video["occluded"] = np.zeros((1, 2), bool)
        root = tmp_path / "set.pkl"
        root.write_bytes(pickle.dumps(dict.fromkeys("abcde", video)))
    chosen = held_out.without_videos(str(root), "davis", {(0, None), (2, None)})
    first, samples = held_out.rank_share(chosen, "davis", "first", 2)
    assert (first, [name for name, _ in samples]) == (0, ["b", "d"])


@pytest.mark.expensive
@pytest.mark.parametrize("lora", [[], pytest.param(["--lora", 2], marks=repetition)], ids=len)
def test_the_printed_command_gives_before_and_after(lora, tmp_path, tmp_path_factory):
    """The first of four validation clips is trained on, and two are scored."""
    val = write_clips(tmp_path / "val", *"abcd")
    train = write_clips(tmp_path / "train", "x")
    words = "--data", train, "--val", val, "--val.first", "true", "--val.videos", 2, *lora
    output = fine_tune(tmp_path_factory, "lbm", tmp_path / "run", *words)
    (line,) = [it for it in output.splitlines() if it.startswith("Evaluate: ")]
    last = "--checkpoint", tmp_path / "run:2"  # the best may be the initial weights
    script(*shlex.split(line)[2:], *last, "--out", tmp_path / "scores.json")
    contents = json.loads((tmp_path / "scores.json").read_text())["checkpoints"]
    scores = json.loads((tmp_path / "run/progress.json").read_text())["scores"]
    assert list(contents) == ["start", "best", "run:2"]
    for label, content in contents.items():
        assert [row["video"] for row in content[label]["per_video"]] == ["b", "c"]
        expected = scores[str(content["step"])]["own"]["error"]
        assert content[label]["error"] == pytest.approx(expected, rel=1e-5)
