"""The included networks `base` on pictures that they have not seen."""

import json

import numpy as np
import pytest
from repetitions import repetition
from runs import ROOT, script

from common.images import read_image
from lbm.weights import load_model as load_tracker
from stereo.baselines import constant
from stereo.weights import load_model as load_stereo
from synth.collage.lbm import clip
from synth.collage.stereo import collage


@pytest.fixture(scope="module")
def photos() -> list[np.ndarray]:
    return [read_image(ROOT / "demo" / name) for name in ("room.jpg", "left.jpg")]


@pytest.mark.expensive
def test_stereo(photos):
    model = load_stereo("base")
    errors = []
    for seed in range(3):
        views, (truth, _) = collage(np.random.default_rng(seed), photos)
        found = model.infer(*views), constant(*views, truth)
        errors.append([abs(disparity - truth).mean() for disparity in found])
    ours, best_constant = np.mean(errors, 0)
    assert ours < 0.5 * best_constant


@repetition  # of test_small.py, with larger weights
def test_lbm(photos):
    model = load_tracker("base")
    video, tracks, hidden = clip(np.random.default_rng(0), photos, 4, (192, 256))
    seen = ~hidden[:, 0] & ~hidden[:, -1]
    first, last = tracks[seen, 0], tracks[seen, -1]
    found = model.infer(video, np.c_[np.zeros(len(first)), first])["tracks"][-1]
    ours, still = (np.median(np.linalg.norm(x - last, axis=-1)) for x in (found, first))
    assert ours < 0.3 * still


@repetition  # of test_small.py, with larger weights
def test_mvdiff(tmp_path):
    unseen = "--scenes 3 --size 64x64 --seed 99".split()
    script("-m", "synth", "mvdiff", tmp_path / "objects", *unseen)
    scores = tmp_path / "scores.json"
    options = "--baselines --out".split()
    script("mvdiff/eval.py", "--data", tmp_path / "objects", *options, scores)
    results = json.loads(scores.read_text())
    ours, facing_the_camera = (
        results[name]["mean"]["normal_deg"] for name in ("guidance 1", "input in every view")
    )
    assert ours < 0.7 * facing_the_camera
