"""A run from refined weights measures whether its own are better with refinement."""

import json

import numpy as np
import pytest
import torch
from runs import checkpoint, once, run, script
from systems import SYSTEMS, tiny_data

from common.scoring.history import Measure
from common.scoring.refinement_ablation import Comparison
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


@pytest.mark.parametrize("name", HARMFUL)
def test_a_harmful_refinement_is_turned_off(name, words, tmp_path, monkeypatch):
    monkeypatch.setattr(*HARMFUL[name])
    first = script(*words)
    assert read_weights(tmp_path / "run")[1]["inference"]["refine"] is False
    monkeypatch.setattr(HARMFUL[name][0], None)  # the finished run scores nothing again
    table = lambda output: output.partition("as infer.py runs")[2].splitlines()[:4]
    assert table(first) and table(script(*words)) == table(first)


@pytest.mark.parametrize("name", ["stereo"])
def test_a_run_of_0_10_keeps_refining(name, words, tmp_path, monkeypatch):
    monkeypatch.setattr(*HARMFUL[name])
    with monkeypatch.context() as patch:
        patch.setattr("stereo.training.refinement_ablation.refinement_of", lambda *_: None)
        script(*words)
    script(*words, "max_steps=3")
    assert read_weights(tmp_path / "run")[1]["inference"]["refine"] is True


@pytest.mark.parametrize("name", ["lbm", "stereo", "pi3"])
@pytest.mark.parametrize("place", [pytest.param("ranks", marks=pytest.mark.slow), "gpu"])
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
    "alone, refined, verdict",
    [
        (0.5, 0.8, "without refinement: error from 1 px to 0.5 px, 50% better"),
        (1.5, 0.8, "with refinement: error from 1 px to 0.8 px, 20% better"),
        (1.5, 1.2, "NOTHING IMPROVED"),  # although the network alone has
    ],
)
def test_the_verdict_compares_what_the_user_gets(alone, refined, verdict):
    scores = lambda alone, refined: {"alone": {"epe": alone}, "refined": {"epe": refined}}
    found = Comparison(10, 4, scores(2.0, 1.0), scores(alone, refined))
    found.choose([ERROR])
    assert verdict in found.verdict([ERROR])


@pytest.mark.parametrize("name", ["stereo"])
def test_a_comparison_that_fails_is_a_warning_after_the_table(name, words, tmp_path, monkeypatch):
    monkeypatch.setattr(HARMFUL[name][0], None)
    table, warning, _ = script(*words).partition("WARNING: the run ends without scoring the refine")
    assert warning and "last, step 2" in table
    assert read_weights(tmp_path / "run")[1]["inference"]["refine"] is True
