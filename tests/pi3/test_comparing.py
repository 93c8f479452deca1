"""pi3/eval.py with several checkpoints, and the samples that remain beside the training data."""

import csv
import json
import shlex
import shutil
import weakref
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import torch
from pi3_runs import fit
from pi3_walks import walk, write_sequence
from runs import call, run, script
from tiny_pi3 import WIDTHS

from pi3 import eval as evaluation
from pi3.dataset import Mixture, _without
from pi3.layouts.public import VGGTOmega
from pi3.model import Pi3
from pi3.readers import RGBDFolder

pytestmark = pytest.mark.usefixtures("run_opencv_once")
QUICK = "--no_check", "--views", 3, "--metrics", "pose", "depth", "--align", "median"


@pytest.fixture(scope="module")
def home(tmp_path_factory) -> Path:
    """data/, whose val/a is a copy of train/a, and two networks for images of different sizes."""
    home = tmp_path_factory.mktemp("comparing")
    for name, first in (("train/a", 0), ("val/a", 0), ("val/b", 3), ("val/c", 5)):
        write_sequence(home / "data" / name, walk(8)[first : first + 3])
    for seed, (name, size) in enumerate({"one": [42, 28], "two": [56, 42]}.items()):
        torch.manual_seed(seed)
        content = {"model": Pi3(**WIDTHS).state_dict(), "config": WIDTHS | {"resolution": size}}
        torch.save(content, home / f"{name}.pt")
    return home


def command(home: Path, *names: str) -> list:
    return ["--data", home / "data", *QUICK, "--checkpoint", *(home / it for it in names)]


def results(out: Path, *words) -> dict:
    assert call(evaluation.main, *words, "--out", out) == 0
    return json.loads(out.read_text())


def test_each_checkpoint_has_the_results_of_its_own_command(home, tmp_path, monkeypatch):
    out = tmp_path / "scores.json"
    sift = mock.Mock(wraps=evaluation.baselines.essential_motions)
    monkeypatch.setattr(evaluation.baselines, "essential_motions", sift)
    words = command(home, "one.pt", "two.pt")
    joint = results(out, *words, "--ckpt", home / "one.pt", "--baselines")
    assert sift.call_count == 3
    for name in ("one", "two"):
        assert joint["checkpoints"][name] == results(
            out, *command(home, f"{name}.pt"), "--baselines"
        )
    (compared,) = joint["comparison"].values()
    assert compared["differences"]["one (3)"]["abs_rel"] == {"difference": 0, "standard_error": 0}
    one, two = (joint["checkpoints"][name]["sequences"] for name in ("one", "two"))
    gaps = [two[name]["abs_rel"] - one[name]["abs_rel"] for name in "abc"]
    error = compared["differences"]["two"]["abs_rel"]["standard_error"]
    assert error == pytest.approx(np.std(gaps, ddof=1) / 3**0.5)


def test_one_network_is_in_memory_at_a_time(home, monkeypatch):
    load_model = evaluation.load_model
    loaded = []

    def load(name):
        assert not any(it() for it in loaded)
        model = load_model(name)
        loaded.append(weakref.ref(model))
        return model

    monkeypatch.setattr(evaluation, "load_model", load)
    assert call(evaluation.main, *command(home, "one.pt", "two.pt"), "--limit", 1) == 0


def test_a_wrong_name_is_refused_before_any_work(home):
    output = script("pi3/eval.py", *command(home, "one.pt", "lost.pt"), code=2)
    assert "lost.pt" in output and len(output.splitlines()) == 1


def test_a_failure_does_not_make_a_checkpoint_look_better(home, tmp_path, monkeypatch):
    predict_scene = evaluation.predict_scene

    def predict(model, *words):
        out = predict_scene(model, *words)
        is_two = model.resolution == (56, 42)
        return {name: np.nan * value for name, value in out.items()} if is_two else out

    monkeypatch.setattr(evaluation, "predict_scene", predict)
    out = tmp_path / "scores.json"
    assert call(evaluation.main, *command(home, "one.pt", "two.pt"), "--out", out) == 1
    (compared,) = json.loads(out.read_text())["comparison"].values()
    assert compared["means"]["two"]["auc@30"] == 0 and compared["means"]["two"]["abs_rel"] is None
    assert compared["means"]["one"]["abs_rel"] > 0


@pytest.mark.expensive
def test_two_ranks_compare_and_draw(home, tmp_path):
    words = command(home, "one.pt", "two.pt")
    files = "--out", tmp_path / "scores.csv", "--pictures", tmp_path / "pictures"
    assert run("pi3/eval.py", *words, *files, ranks=2).count("two - one") == 1
    alone = results(tmp_path / "scores.json", *words)["checkpoints"]
    rows = list(csv.DictReader((tmp_path / "scores.csv").read_text().splitlines()))
    assert [row["method"] for row in rows] == ["one"] * 3 + ["two"] * 3
    for row in rows:
        expected = alone[row["method"]]["sequences"][row["sequence"]]["abs_rel"]
        assert float(row["abs_rel"]) == pytest.approx(expected)
    assert len(list(tmp_path.glob("pictures/*/*_map.png"))) == 6


@pytest.mark.expensive
@pytest.mark.parametrize("options", [[], ["lora=2"], ["val.first=false"]], ids=str)
def test_the_printed_command_repeats_before_and_after(options, home, tmp_path):
    folder, out = tmp_path / "run", tmp_path / "scores.json"
    words = [f"init={home}/two.pt", "val.on_training=false", "val.samples.folder=5", *options]
    output = fit(home / "data", folder, *words)
    progress = json.loads((folder / "progress.json").read_text())
    assert progress["count"]["own"] == 5
    (line,) = [line for line in output.splitlines() if "Evaluate: " in line]
    printed = shlex.split(line.partition("eval.py")[2])
    content = results(out, *printed, *QUICK, "--limit", 1)
    before, after = content["checkpoints"].values()
    assert list(before["sequences"]) == list(after["sequences"]) == ["b"]
    for found, step in ((before, "0"), (after, str(progress["best"]))):
        for name, value in progress["scores"].get(step, {"own": {}})["own"].items():
            assert found["table"][name] == pytest.approx(value, rel=1e-4)
    _, validated = content["comparison"].values()
    assert (validated["samples"], validated["units"]) == (5, 2)


@pytest.mark.expensive
def test_what_any_checkpoint_was_trained_on_is_left_out(home, tmp_path):
    fit(home / "data", tmp_path / "run", "val.on_training=false", "max_steps=1")
    words = "--checkpoint", tmp_path / "run", home / "one.pt", *QUICK
    content = results(tmp_path / "scores.json", *words, "--data", home / "data")
    assert [list(it["sequences"]) for it in content["checkpoints"].values()] == [["b", "c"]] * 2

    shutil.copytree(home / "data/val/a", tmp_path / "few/a")
    write_sequence(tmp_path / "few/b", walk(8)[6:])
    words += "--data", tmp_path / "few", "--min_frames", 3
    assert "not trained on" in script("pi3/eval.py", *words, code=2)


def test_samples_are_drawn_from_what_remains(home):
    held_out = {"folder": Mixture([RGBDFolder(home / "data/val")], augment=False)}
    keys = [(position, 2, 42, 28) for position in range(12)]
    before = [held_out["folder"].read(key) for key in keys]
    remaining = _without(held_out, [{(0, None), (1, 1)}])["folder"]
    after = [remaining.read(key) for key in keys]
    assert {it["sequence"] for it in before} == set("abc")
    assert {it["sequence"] for it in after} == set("bc")
    for old, new in zip(before, after, strict=True):
        assert new["sequence"] == "c" or 1 not in new["frames"]
        assert old["sequence"] != "c" or new["path"] == old["path"]
    with pytest.raises(ValueError, match="data/val"):
        _without(held_out, [{(0, None), (1, None), (2, 0), (2, 1)}])


def test_ranked_frames_are_drawn_from_what_remains():
    reader = mock.Mock(numbers=lambda item: [*range(6)])
    frames = VGGTOmega.draw(reader, np.random.default_rng(0), 0, [1, 4, 5], 3)
    assert len(frames) == 3 and set(frames) <= {1, 4, 5}
