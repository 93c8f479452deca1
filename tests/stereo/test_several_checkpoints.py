"""stereo/eval.py --checkpoint A B, and which pairs it and a run's validation score."""

import csv
import json
import shlex
import shutil
import weakref
from pathlib import Path

import numpy as np
import pytest
from evaluations import forbidden
from fine_tunings import fine_tune
from repetitions import repetition
from runs import call, run, script
from stereo_pairs import put_middlebury, write_pairs, write_parts
from stereo_trees import put, random_pair

from stereo import eval
from stereo.codec import encode_pfm
from stereo.inference import network
from stereo.readers import left_images, list_pairs, scenes_of, scored_pairs
from stereo.weights import load_model, save_model

QUICK = "--no_check", "--no-refine", "--scale", 1


@pytest.fixture(scope="module")
def twice(tmp_path_factory) -> Path:
    """`small`, stored with two iterations instead of one."""
    path = tmp_path_factory.mktemp("weights") / "twice.safetensors"
    model = load_model("small")
    model.inference_settings = {"iters": 2}
    save_model(model, path)
    return path


@pytest.fixture
def data(tmp_path) -> Path:
    return write_pairs(tmp_path / "set", ["0000", "0001", "0002"], (32, 64))


def evaluate(data: Path, *checkpoints: object, more: tuple = ()) -> dict:
    out = data.with_name("scores.json")
    words = "--data", data, "--checkpoint", *checkpoints, *QUICK, *more, "--out", out
    assert call(eval.main, *words) == 0
    return json.loads(out.read_text())


def without_times(content: dict) -> dict:
    is_method = lambda it: isinstance(it, dict) and "seconds" in it
    return {key: it | {"seconds": 0} if is_method(it) else it for key, it in content.items()}


@pytest.fixture
def constant(monkeypatch):
    """The networks find as many pixels of disparity as they have iterations."""
    match = lambda model, left, right, iters, *_: np.full(left.shape[:2], iters, np.float32)
    monkeypatch.setattr(network, "match", match)


@pytest.mark.expensive
def test_each_checkpoint_scores_as_it_does_alone(data, twice, capsys):
    joint = evaluate(data, twice, "small", twice, more=("--baselines",))
    assert capsys.readouterr().out.count("EPE") == 1
    assert list(joint["checkpoints"]) == ["twice", "small", "twice (3)"]
    for label, name, iters in (("twice", twice, 2), ("small", "small", 1)):
        alone = evaluate(data, name, more=("--baselines",))
        assert without_times(joint["checkpoints"][label]) == without_times(alone)
        assert (alone["options"]["checkpoint"], alone["options"]["iters"]) == (str(name), iters)
    differences = joint["comparison"]["mean per image"]["differences"]
    assert all(
        it == {"difference": 0, "standard_error": 0} for it in differences["twice (3)"].values()
    )
    assert differences["small"]["epe"]["difference"] != 0


@pytest.mark.expensive
def test_two_ranks_compare_as_one_does(data, twice, tmp_path):
    words = "--data", data, "--checkpoint", "small", twice, *QUICK, "--out", tmp_path / "two.json"
    assert run("stereo/eval.py", *words, ranks=2).count("EPE") == 1
    (two,) = json.loads((tmp_path / "two.json").read_text())["comparison"].values()
    (one,) = evaluate(data, "small", twice)["comparison"].values()
    assert two["samples"] == 3
    assert two["differences"]["twice"]["epe"] == pytest.approx(one["differences"]["twice"]["epe"])


def test_one_network_is_in_memory_at_a_time(data, twice, constant, monkeypatch):
    models = []

    def load(*words, **options):
        assert not any(model() for model in models)
        model = load_model(*words, **options)
        models.append(weakref.ref(model))
        return model

    monkeypatch.setattr(network, "load_model", load)
    evaluate(data, "small", twice)
    assert len(models) == 4


def test_the_csv_has_each_method_once(data, twice, constant, tmp_path):
    weights = shutil.copy(twice, tmp_path / "weights.safetensors")
    words = "--data", data, "--checkpoint", "small", "--checkpoint", weights, "--baselines", *QUICK
    assert call(eval.main, *words, "--limit", 1, "--out", tmp_path / "a.csv") == 0
    methods = [
        row["method"] for row in csv.DictReader((tmp_path / "a.csv").read_text().splitlines())
    ]
    assert methods == ["best constant", "SGBM (OpenCV)", "small", "weights (network)"]


def test_each_checkpoint_has_its_result_on_a_benchmark(data, twice, constant):
    protocol = "--benchmark", "kitti15", "--dataset", "folder", "--max_disp", 64
    contents = evaluate(data, "small", twice, more=protocol)["checkpoints"].values()
    first, second = (content["benchmark"] for content in contents)
    assert (first["checkpoint"], second["checkpoint"]) == ("small", str(twice))
    assert first["notes"] == second["notes"] and first["deviations"] == second["deviations"]


def test_a_failure_is_no_gain(data, twice, monkeypatch):
    found = iter([1, 1, 1, 1, np.nan, 1])
    match = lambda model, left, *_: np.full(left.shape[:2], next(found), np.float32)
    monkeypatch.setattr(network, "match", match)
    (compared,) = evaluate(data, "small", twice)["comparison"].values()
    assert compared["differences"]["twice"]["epe"]["difference"] is None
    assert compared["differences"]["twice"]["bp2"]["difference"] >= 0


@pytest.mark.parametrize(
    "words, named", [(["gone.pt"], "gone.pt"), (["base", "--exclude", "a.txt"], "--exclude")]
)
def test_a_mistake_is_refused_before_the_data_is_opened(words, named, data, monkeypatch):
    monkeypatch.setattr(eval, "list_pairs", forbidden)
    with pytest.raises((ValueError, FileNotFoundError), match=named):
        call(eval.main, "--data", data, "--checkpoint", "small", *words)


# ------------------------------------------------------------------------------ units of the error


def write_plain(root: Path, *folders: str) -> Path:
    """Two pairs in each folder."""
    for seed, (folder, name) in enumerate((it, name) for it in folders for name in "ab"):
        left, right, truth = random_pair(seed)
        put(root / folder / f"left/{name}.png", left)
        put(root / folder / f"right/{name}.png", right)
        put(root / folder / f"disparity/{name}.pfm", encode_pfm(truth))
    return root


@pytest.mark.parametrize(
    "folders, units", [([""], 2), (["training"], 2), (["walk"], 1), (["test1", "test2"], 2)]
)
def test_sequences_are_the_units_of_the_error(folders, units, twice, constant, tmp_path):
    data = write_plain(tmp_path / "set", *folders)
    (compared,) = evaluate(data, "small", twice)["comparison"].values()
    assert compared["units"] == units
    assert (compared["differences"]["twice"]["epe"]["standard_error"] is None) == (units == 1)


def test_scenes_of_one_pair_are_units_of_their_own(tmp_path):
    for name in "ab":
        put_middlebury(tmp_path / "scenes" / name, *random_pair(0))
    assert len(set(scenes_of(list_pairs(tmp_path)).values())) == 2


def test_converted_pairs_keep_their_sequences(data):
    (data / "names.txt").write_text("0000 walk/a\n0001 walk/b\n0002 drive/a\n")
    scenes = scenes_of(list_pairs(data))
    assert scenes["0000"] == scenes["0001"] != scenes["0002"]


# ------------------------------------------------------------------------------ the scored pairs


def test_the_copy_is_dropped_if_the_parts_are_not_in_the_order_of_their_names(tmp_path):
    pairs = list_pairs(write_parts(tmp_path, "train", "test"), split="all")
    place = next(
        i for i, path in enumerate(left_images(pairs)) if Path(path).match("train/*/*/a.*")
    )
    scored = scored_pairs(pairs, {(place, None)}, 2)
    assert [pair.name for pair in scored] == ["train/b", "test/a"]


@pytest.mark.expensive
@pytest.mark.parametrize("lora", [[], pytest.param(["--lora", 2], marks=repetition)], ids=len)
def test_the_printed_command_gives_before_and_after(lora, tmp_path, tmp_path_factory):
    """The first of four validation pairs is trained on, and two are scored."""
    val = write_pairs(tmp_path / "val", ["0000", "0001", "0002", "0003"], (64, 64))
    train = write_pairs(tmp_path / "train", ["0000"], (64, 64))
    words = "--data", train, "--val", val, "--val.first", "true", "--val.pairs", 2, *lora
    output = fine_tune(tmp_path_factory, "stereo", tmp_path / "run", *words)
    (line,) = [it for it in output.splitlines() if it.startswith("Evaluate: ")]
    last = "--checkpoint", tmp_path / "run:1"  # the best may be the initial weights
    script(*shlex.split(line)[2:], *last, "--out", tmp_path / "scores.json")
    contents = json.loads((tmp_path / "scores.json").read_text())["checkpoints"]
    scores = json.loads((tmp_path / "run/progress.json").read_text())["scores"]
    assert list(contents) == ["start", "best", "run:1"]
    for label, content in contents.items():
        assert [row["pair"] for row in content[label]["per_pair"]] == ["0001", "0002"]
        expected = scores[str(content["step"])]["own"]["epe"]
        assert content[label]["per_image"]["epe"] == pytest.approx(expected, rel=1e-5)

    exclusion = "--exclude", tmp_path / "bad.txt", "--exclude_above", 0
    evaluate(val, tmp_path / "run", more=exclusion)
    assert (tmp_path / "bad.txt").read_text().split() == ["0000", "0001", "0002", "0003"]
