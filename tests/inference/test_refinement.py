"""A run from refined weights measures whether its own are better with refinement."""

import json
from dataclasses import asdict

import numpy as np
import pytest
import torch
from repetitions import all_but, long_only
from runs import checkpoint, once, run, script
from systems import SYSTEMS, tiny_data

from common.scoring.results import Measure, Progress, Result
from common.scoring.refinement_ablation import Comparison
from common.scoring.report import Report
from common.weights import read_weights

ERROR = Measure("epe", "error", "px")
HARMFUL = {
    "lbm": ("lbm.baselines.refine", lambda video, queries, tracks: tracks + 1000),
    "stereo": ("stereo.baselines.refine", lambda left, right, disparity: disparity + 1000),
}


@pytest.fixture
def words(name, tmp_path, tmp_path_factory):
    """The command that fine-tunes weights which are marked for refinement."""
    system, data = SYSTEMS[name], tiny_data(tmp_path_factory, name)
    train = lambda folder: script(*system.words(data, folder, {"max_steps": 1, "workers": 0}))
    first = once(tmp_path_factory, f"before_refinement_{name}", train)
    marked = checkpoint(first, 1) | {"inference": {"refine": True, "iters": 2}}
    torch.save(marked, tmp_path / "init.pt")
    options = {"init": tmp_path / "init.pt", "max_steps": 2, "workers": 0, "val.first": "true"}
    return system.words(data, tmp_path / "run", system.validate, options)


def compared(tmp_path) -> dict:
    return json.loads((tmp_path / "run/progress.json").read_text())["compared"]


@pytest.mark.expensive
@pytest.mark.parametrize("name", all_but(HARMFUL, long=["stereo"]))
def test_a_harmful_refinement_is_turned_off(name, words, tmp_path, monkeypatch):
    monkeypatch.setattr(*HARMFUL[name])
    first = script(*words)
    assert read_weights(tmp_path / "run")[1]["inference"]["refine"] is False
    monkeypatch.setattr(HARMFUL[name][0], None)  # the finished run scores nothing again
    table = lambda output: output.partition("(as in infer.py)")[2].splitlines()[:4]
    assert table(first) and table(script(*words)) == table(first)


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["lbm"])
def test_a_run_of_0_10_keeps_refining(name, words, tmp_path, monkeypatch):
    monkeypatch.setattr(*HARMFUL[name])
    with monkeypatch.context() as patch:
        patch.setattr("lbm.training.refinement_ablation.refinement_of", lambda *_: None)
        script(*words)
    script(*words, "max_steps=3")
    assert read_weights(tmp_path / "run")[1]["inference"]["refine"] is True


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["pi3", *long_only("lbm", "stereo")])
@pytest.mark.parametrize("place", ["gpu", *long_only("ranks")])
def test_the_choice_is_stored(name, place, words, tmp_path):
    if place == "gpu":
        run(*words, "amp=bf16", "compile=false", gpu="h100")
    else:
        run(*words, *["parallel=fsdp"] * (name == "pi3"), ranks=2)
    found = compared(tmp_path)
    assert np.isfinite(
        [*found["before"]["refined"].values(), *found["best"]["alone"].values()]
    ).all()
    assert read_weights(tmp_path / "run")[1]["inference"]["refine"] == found["refine"]


@pytest.mark.parametrize(
    "alone, refined, row, verdict",
    [
        (0.5, 0.8, "2.000 0.5000 -75.0%", "Improved: error fell 75.0%."),
        (1.5, 0.8, "1.000 0.8000 -20.0%", "Improved: error fell 20.0%."),
        (1.5, 1.2, "1.000 1.200 +20.0%", "NOTHING IMPROVED: error rose 20.0%."),
    ],
)
def test_the_verdict_compares_what_the_user_gets(alone, refined, row, verdict):
    scores = lambda alone, refined: {"alone": {"epe": alone}, "refined": {"epe": refined}}
    found = Comparison(10, 10, scores(2.0, 1.0), scores(alone, refined), has_same_settings=True)
    found.choose([ERROR])
    progress = Progress([ERROR], 0.05, 0, {}, compared=asdict(found))
    for step, error in ((0, 2.0), (10, alone)):
        progress.add(step, {"own": Result({"epe": error}, {})})
    report = Report(progress, refines=True)
    assert report.table()[2].split()[3:] == row.split() and report.verdict().startswith(verdict)
    changed = "refinement off (with it: error 1 px before, 0.8 px after)"
    assert (changed in "\n".join(report.lines())) == (alone < refined)


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["stereo"])
def test_identical_weights_are_evaluated_once(name, words, tmp_path, monkeypatch):
    refined = []
    monkeypatch.setattr(HARMFUL[name][0], lambda *views: refined.append(1) or views[-1])
    monkeypatch.setattr(Progress, "is_better", lambda *_: False)
    monkeypatch.setattr("stereo.training.refinement_ablation._PAIRS", 1)
    output = script(*words)
    assert len(refined) == compared(tmp_path)["samples"] == 1
    assert "before = after" in output and "are based on only 1 validation pair;" in output


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["lbm"])
def test_a_comparison_of_0_12_is_made_again_and_keeps_its_choice(name, words, tmp_path):
    script(*words)
    path = tmp_path / "run/progress.json"
    progress = json.loads(path.read_text())
    today = progress["compared"] | {"refine": not progress["compared"]["refine"]}
    progress["compared"] = {key: today[key] for key in ("step", "samples", "best", "refine")}
    progress["compared"]["before"] = {"alone": {"error": 99.0}, "refined": {"error": 99.0}}
    path.write_text(json.dumps(progress))
    script(*words)
    assert compared(tmp_path) == today


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["lbm"])
def test_a_comparison_that_fails_leaves_the_validation_table(name, words, tmp_path, monkeypatch):
    monkeypatch.setattr(HARMFUL[name][0], None)
    _, warning, table = script(*words).partition("WARNING: could not finish the final eval")
    assert warning and "unrefined (infer.py: refined)" in table and "median error (px)" in table
    assert read_weights(tmp_path / "run")[1]["inference"]["refine"] is True
