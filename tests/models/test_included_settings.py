"""The included models run at their best settings, and their tensors never change."""

import numpy as np
import pytest
import torch
from runs import ROOT
from test_sections import parse

from common import config
from common.weights import read_tensors, weights_digest
from stereo.baselines import refine
from stereo.metrics import training_metrics
from stereo.tools.textures import textured_pair


@pytest.mark.parametrize(
    "file, settings, digest",
    [
        ("stereo/small", {"iters": 1}, "4d8530a7ef7914d1"),
        ("stereo/base", {"iters": 1, "refine": True}, "d277a384ad70962d"),
        ("mvdiff/small", {"steps": 5, "guidance": 1.0, "crop_size": 0.54}, "b20a724534118719"),
    ],
)
def test_stored_settings_and_tensors(file, settings, digest):
    """Users' runs know their initial weights by this digest."""
    path = ROOT / f"{file}.safetensors"
    assert read_tensors(path)[1]["inference"] == settings
    assert weights_digest(path) == digest


@pytest.mark.parametrize(
    "name, init, key, value",
    [
        ("stereo", "small", "train_iters", 1),
        ("stereo", "base", "val.iters", 1),
        ("mvdiff", "small", "val.steps", 5),
    ],
)
def test_a_fine_tuning_has_the_stored_iterations(name, init, key, value, tmp_path):
    assert config.find(parse(name, tmp_path, f"init={init}"), key) == value


def test_the_log_has_the_error_of_the_first_iteration():
    truth = torch.full((1, 8, 8), 4.0)
    out = {"init": torch.zeros(1, 1, 2, 2), "preds": [truth[None] + error for error in (3, 2, 1)]}
    logged = training_metrics(out, {"disparity": truth, "disparity_mask": truth > 0})
    assert [logged[f"metric/{name}epe"] for name in ("init_", "first_", "")] == [4, 3, 1]


def test_a_matcher_that_sees_noise_does_not_overwrite_the_network():
    rng = np.random.default_rng(0)
    *views, truth = textured_pair(rng, (96, 256), 60.0)
    dark = [np.uint8(0.1 * view + rng.normal(40, 8, view.shape)) for view in views]
    assert np.abs(refine(*dark, truth) - truth)[:, 60:].max() <= truth.max() / 5
