"""eval.py with several checkpoints."""

import csv
import json
import re
import shlex
import shutil
import weakref
from pathlib import Path

import numpy as np
import pytest
from moge_runs import SHORT
from moge_runs import images as images
from moge_runs import init as init
from runs import call, run, script

from common.scores import Measure
from common.tools.compare import Run
from moge import eval
from moge.readers import sequence_of

KEY = "depth_scale_invariant.rel"
SIZE = ("--width", 12, "--height", 9, "--no_check")  # the alignments are slow on more pixels


def scores(out: Path, *words) -> dict:
    assert call(eval.main, *words, *SIZE, "--num_tokens", 12, "--out", out) == 0
    return json.loads(out.read_text())


def without_time(results: dict) -> dict:
    return {method: found | {"seconds": 0} for method, found in results.items()}


def test_each_checkpoint_scores_as_it_does_alone(images, init, tmp_path, monkeypatch, capsys):
    networks = []
    open_model = eval.open_model

    def open_alone(*arguments):
        assert not any(network() for network in networks)
        model = open_model(*arguments)
        networks.append(weakref.ref(model))
        return model

    monkeypatch.setattr(eval, "open_model", open_alone)
    words = ["--data", images, "--baselines", "--out", tmp_path / "all.csv"]
    names = ["--checkpoint", "small", init, "--pretrained", "small"]
    joint = scores(tmp_path / "all.json", *words, *names)
    assert re.search(r"(?m)^images( +2){5}$", capsys.readouterr().out)
    monkeypatch.undo()
    methods = [row["method"] for row in csv.DictReader((tmp_path / "all.csv").open())]
    assert sorted(methods) == sorted(["constant plane", "ramp by row", *joint["checkpoints"]] * 2)
    for label, name in (("small", "small"), ("model", init)):
        alone = scores(tmp_path / "one.json", *words, "--checkpoint", name)
        own = joint["checkpoints"][label]
        assert own.keys() == alone.keys() and own["options"]["checkpoint"] == str(name)
        found, expected = (without_time(it["results"][images.name]) for it in (own, alone))
        assert found == expected
    compared = joint["comparison"][images.name]
    assert compared["units"] == 2 and compared["differences"]["model"][KEY]["standard_error"] > 0
    assert {it["difference"] for it in compared["differences"]["small (3)"].values()} <= {0, None}


def test_a_wrong_name_is_refused_before_the_data_is_opened(tmp_path):
    words = ["--checkpoint", "small", tmp_path / "absent.pt", "--data", tmp_path / "no_data"]
    assert "absent.pt" in script("moge/eval.py", *words, code=2)


def test_a_stopped_comparison_keeps_the_rows_so_far(images, init, tmp_path, monkeypatch):
    sets = {name: {"path": str(images)} for name in "ab"}
    (tmp_path / "sets.json").write_text(json.dumps(sets))

    def score(methods, entry, *rest):
        if "model" in methods and entry["name"] == "b":
            raise KeyboardInterrupt
        return [{"set": entry["name"], "image": "0", "method": it, KEY: 0.5} for it in methods]

    monkeypatch.setattr(eval, "score", score)
    words = ["--config", tmp_path / "sets.json", "--out", tmp_path / "out.csv"]
    with pytest.raises(KeyboardInterrupt):
        scores(tmp_path / "out.json", *words, "--checkpoint", "small", init)
    stored = json.loads((tmp_path / "out.json").read_text())["checkpoints"]
    in_json = [row for content in stored.values() for row in content["per_image"]]
    for rows in (in_json, csv.DictReader((tmp_path / "out.csv").open())):
        found = [(row["method"], row["set"]) for row in rows]
        assert found == [("small", "a"), ("small", "b"), ("model", "a")]


def compared(values: dict[str, float]) -> dict:
    """The comparison of a checkpoint that scores {SET/IMAGE: value} with one that scores 0."""
    runs = {}
    for label in ("first", "second"):
        rows = []
        for place, value in values.items():
            name, image = place.split("/", 1)
            score = value if label == "second" else 0.0
            rows.append({"set": name, "image": image, "method": label, KEY: score})
        runs[label] = Run({"results": eval.summary(rows)}, rows)
    found = eval.compare_sets([Measure(KEY, "")], runs)
    return {name: it["differences"]["second"][KEY] for name, it in found.items()}


def test_the_errors_are_over_sequences_and_weigh_sets_alike():
    values = {"a/x/0": 0.0, "a/x/1": 2.0, "a/y/0": 6.0, "a/y/1": 8.0, "b/0": 1.0, "b/1": 9.0}
    found = compared(values)
    assert found["a"] == pytest.approx({"difference": 4, "standard_error": 3})
    assert found["b"] == pytest.approx({"difference": 5, "standard_error": 4})
    assert found["mean"] == pytest.approx({"difference": 4.5, "standard_error": 2.5})
    assert np.isnan(compared({"a/x/0": 1.0, "a/x/1": np.nan})["a"]["difference"])


def test_the_images_of_a_part_are_no_sequence():
    names = ["0", "val/0", "day/Test/0", "room/0", "val/room/0"]
    assert list(map(sequence_of, names)) == [*names[:3], "room", "val/room"]


@pytest.mark.expensive
def test_two_ranks_write_the_files_of_each_checkpoint(images, init, tmp_path):
    other = tmp_path / "other/model.pt"
    other.parent.mkdir()
    shutil.copy(init, other)
    words = ["--data", images, *SIZE, "--out", tmp_path / "out.json", "--dump_pred", "--dump_gt"]
    words += ["--pictures", tmp_path / "pictures", "--checkpoint", init, other]
    assert run("moge/eval.py", *words, ranks=2).count("point Rel (%)") == 1
    found = json.loads((tmp_path / "out.json").read_text())["comparison"][images.name]
    assert found["samples"] == 2
    assert found["differences"][str(other)][KEY] == {"difference": 0, "standard_error": 0}
    dumps = sorted(path.name for path in tmp_path.glob("out/*/val/0001/*"))
    assert dumps == ["1_model.npz", "2_model.npz", "gt.npz"]
    pictures = sorted(path.parent.name for path in tmp_path.glob("pictures/*/*.jpg"))
    assert pictures == ["1_model"] * 2 + ["2_model"] * 2


@pytest.mark.expensive
def test_each_checkpoint_has_its_result_on_a_benchmark(images, init, tmp_path, capsys):
    shutil.copytree(images, tmp_path / "NYUv2")
    words = ["--benchmark", "moge1", "--data", tmp_path, "--split", ".val.txt", "--limit", 1]
    joint = scores(tmp_path / "scores.json", *words, "--checkpoint", "small", init)
    small, model = (it["benchmark"] for it in joint["checkpoints"].values())
    assert (small["checkpoint"], model["checkpoint"]) == ("small", str(init))
    assert small["deviations"] == model["deviations"] and small["scores"] != model["scores"]
    assert capsys.readouterr().out.count("this run: ") == 2


@pytest.mark.expensive
@pytest.mark.parametrize("more", [(), ("--lora", 2)])
def test_a_fine_tunings_command_gives_before_and_after(more, images, init, tmp_path):
    """Two images are scored, and the first of the held-out ones is a copy."""
    root = shutil.copytree(images, tmp_path / "set")
    shutil.copytree(root / "train/0000", root / "val/copy")
    shutil.copytree(root / "val/0001", root / "val/late")
    (root / ".val.txt").write_text("val/copy\nval/0000\nval/0001\nval/late\n")
    held_out = [{"path": str(root), "split": ".val.txt", "width": 12, "height": 9}]
    words = ["--config", "moge/configs/own.yaml", *SHORT.split(), "--init", init, "--data", root]
    words += ["--val.datasets", json.dumps(held_out), "val.images=2", "val.keep=off", *more]
    words += ["data.replay=0", "--steps", 2, "accumulation=1", "workers=0", "val.drawn=0"]
    output = script("moge/train.py", *words, "--workspace", tmp_path / "run")
    command = shlex.split(re.search(r"Evaluate: python (.*)", output)[1])
    script(*command, "--out", tmp_path / "out.json")
    progress = json.loads((tmp_path / "run/progress.json").read_text())["scores"]
    start, last = json.loads((tmp_path / "out.json").read_text())["checkpoints"].values()
    assert start["step"] == 0
    for content in (start, last):
        assert [row["image"] for row in content["per_image"]] == ["val/0000", "val/0001"]
        (found,) = content["results"]["set"].values()
        assert found[KEY] == pytest.approx(progress[str(content["step"])]["own"][KEY], rel=1e-5)
