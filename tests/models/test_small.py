"""The small networks in the repository, on generated scenes that they have not seen."""

import json

import pytest
from repetitions import repetition
from runs import ROOT, script

# {system: (options of synth, options of eval.py)}
UNSEEN = {
    "lbm": (
        "--scenes 1 --frames 2 --val_scenes 1",
        "--checkpoint small --data {}/tapvid_davis.pkl --baselines",
    ),
    "stereo": (
        "--scenes 0 --val_scenes 2 --near 0.06 0.3",
        "--checkpoint small --data {}/val --iters 4 --baselines",
    ),
    "moge": (
        "--scenes 0 --val_scenes 4",
        "--checkpoint small --data {} --split .val.txt --width 112 --height 84 --baselines",
    ),
    "pi3": (
        "--scenes 0 --val_scenes 2 --frames 6 --size 120x160",
        "--checkpoint small --data {}/val --kind tartanair --metrics pose --no-refine",
    ),
    "mvdiff": (
        "--scenes 3 --size 64x64",
        "--checkpoint small --data {} --guidance 1 --baselines",
    ),
}


@pytest.fixture
def evaluate(tmp_path):
    def evaluate(system: str) -> dict:
        """What eval.py says of the small network."""
        synth, options = UNSEEN[system]
        script("-m", "synth", system, tmp_path / "data", "--seed", 99, *synth.split())
        out = tmp_path / "scores.json"
        script(f"{system}/eval.py", *options.format(tmp_path / "data").split(), "--out", out)
        return json.loads(out.read_text())

    return evaluate


@repetition  # of test_mechanisms.py, through eval.py
def test_lbm(evaluate):
    scores = evaluate("lbm")
    assert scores["small"]["delta_avg"] > 1.5 * scores["points never move"]["delta_avg"]


@pytest.mark.expensive
def test_stereo(evaluate):
    scores = evaluate("stereo")
    assert scores["small"]["per_image"]["epe"] < 0.5 * scores["best constant"]["per_image"]["epe"]


@pytest.mark.expensive
def test_moge(evaluate):
    (scores,) = evaluate("moge")["results"].values()
    error = "depth_affine_invariant.rel"
    assert scores["small"][error] < scores["ramp by row"][error] < scores["constant plane"][error]
    assert scores["small"][error] < 0.8 * scores["constant plane"][error]


@pytest.mark.expensive
def test_pi3(evaluate):
    """Of the network alone, without bundle adjustment. Guesses have an AUC of 3 %."""
    assert evaluate("pi3")["all"]["auc@30"] > 20


@pytest.mark.expensive
def test_mvdiff(evaluate):
    """Its lead is small: test_mechanisms.py shows that it uses its input."""
    scores = evaluate("mvdiff")
    ours, facing_the_camera = (
        scores[name]["mean"]["normal_deg"] for name in ("guidance 1", "input in every view")
    )
    assert ours < facing_the_camera < 50


def test_they_are_small():
    assert all((ROOT / name / "small.safetensors").stat().st_size < 4 << 20 for name in UNSEEN)
