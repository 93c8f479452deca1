"""stereo's weights hold their iterations and refinement, and all that runs them follows these."""

import json
import shlex
import shutil
from pathlib import Path

import numpy as np
import pytest
from runs import ROOT, call, checkpoint, log_of, metrics, script

from stereo import baselines, export, options
from stereo.codec import read_disparity
from stereo.tools.data import textured_pair, write_pair
from stereo.weights import load_model

pytestmark = pytest.mark.expensive

TRAIN = """stereo/train.py --config stereo/configs/own.yaml batch_size=1 data.image_sizes=[[64,64]]
    train_iters=1 data.replay=0 data.check=false val.keep=off workers=0 amp=off ema=false
    checkpointing=false"""
LEFT, RIGHT, TRUTH = textured_pair(np.random.default_rng(0), (64, 96))


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    """Pairs, and `run`: a copy of base, fine-tuned for a step. It is better without SGBM."""
    place = tmp_path_factory.mktemp("settings")
    for part in ("train", "val"):
        write_pair(place / part, "0", [LEFT, RIGHT], [TRUTH])
    shutil.copy(ROOT / "stereo/base.safetensors", place / "copy.safetensors")
    train(place, "run", f"init={place}/copy.safetensors", "val.iters=2", "steps=1")
    return place


def train(place, name, *more) -> str:
    places = f"data.datasets.0.path={place}/train", f"workspace={place / name}"
    return script(*TRAIN.split(), *places, *more)


def evaluate(place, weights, *more) -> tuple[float, str]:
    words = "--data", place / "val", "--no_check", "--out", place / "scores.json"
    output = script("stereo/eval.py", "--checkpoint", weights, *words, *more)
    result = json.loads((place / "scores.json").read_text())[Path(weights).stem]
    return result["per_image"]["epe"], output


def test_the_printed_command_reproduces_the_validation(place):
    (line,) = [it for it in log_of(place / "run").splitlines() if it.startswith("Evaluate: ")]
    script(*shlex.split(line)[2:], "--out", place / "printed.json")
    printed = json.loads((place / "printed.json").read_text())
    result = printed[Path(printed["options"]["checkpoint"]).stem]
    best = min(row["val/epe"] for row in metrics(place / "run").values())
    assert result["per_image"]["epe"] == pytest.approx(best, rel=1e-6)
    refined, output = evaluate(place, place / "run", "--refine")
    assert "iters 2 (from the weights); refine on (option)" in output
    assert refined > 1.01 * best


def test_infer_follows_the_weights_unless_told_otherwise(place, tmp_path):
    def infer(*more) -> np.ndarray:
        images = place / "val/left/rgb/0.png", place / "val/right/rgb/0.png"
        script("stereo/infer.py", *images, "--checkpoint", place / "run", "--out", tmp_path, *more)
        return read_disparity(tmp_path / "0.pfm", "value")

    model = load_model(place / "run")
    alone = model.infer(LEFT, RIGHT)
    assert np.array_equal(alone, model.infer(LEFT, RIGHT, iters=2))
    assert np.array_equal(infer(), alone)
    assert np.array_equal(infer("--refine"), baselines.refine(LEFT, RIGHT, alone))
    once = model.infer(LEFT, RIGHT, iters=1)
    assert np.array_equal(infer("--iters", 1, "--no-refine"), once) and (once != alone).any()


def test_export_follows_the_weights(place, monkeypatch):
    seen = []
    monkeypatch.setattr(export, "export_model", lambda model, out, size, n, _: seen.append(n))
    for words in ([place / "run"], [place / "run", "--iters", 5], ["base"]):
        call(export.main, "--out", place / "a.onnx", "--checkpoint", *words)
    assert seen == [2, 5, 1]


def test_included_weights_keep_their_defaults_under_any_name(place):
    assert load_model("small").inference_settings == {"iters": 1}
    _, output = evaluate(place, place / "copy.safetensors", "--iters", 1)
    assert "iters 1 (option); refine on (from the weights)" in output
    base = load_model("base")
    assert np.array_equal(base.infer(LEFT, RIGHT), base.infer(LEFT, RIGHT, iters=1))


def test_a_run_inherits_the_iterations_and_resumes_without_its_init(place):
    shutil.copy(place / "run/checkpoint/00000001.pt", place / "start.pt")
    words = f"init={place}/start.pt", "init_section=none", "steps=2", "val.datasets=[]"
    assert "val.iters is 2, from the weights" in train(place, "next", *words, "max_steps=1")
    (place / "start.pt").unlink()
    assert "val.iters" not in train(place, "next", *words)
    assert checkpoint(place / "next", 2)["inference"] == {"iters": 2}


def test_trained_weights_do_not_refine_although_their_init_does(place):
    assert load_model(place / "copy.safetensors").inference_settings["refine"]
    assert load_model(place / "run").inference_settings == {"iters": 2}


@pytest.mark.parametrize(
    ("words", "iters"), [("train_iters=40", 40), ("train_iters=40 val.iters=3", 3)]
)
def test_the_weights_run_with_the_iterations_that_they_have_trained(words, iters):
    cfg = options.parse(words.split())
    options.complete(cfg)
    assert cfg.val.iters == iters


def test_the_weights_decide_the_vit_unless_it_is_typed(tmp_path):
    (tmp_path / "mine.yaml").write_text("model: {vit_size: vitl}")
    cfg = options.parse(["--config", str(tmp_path / "mine.yaml"), "--init", "small"])
    options.complete(cfg)
    assert cfg.model.vit_size is None
    with pytest.raises(ValueError, match=r"model\.vit_size"):
        options.complete(options.parse(["--init", "small", "model.vit_size=vitl"]))
