"""SGBM's refinement leaves a plain sky alone, and still corrects a far surface with texture."""

import numpy as np
import pytest
import street

from stereo.baselines import refine


def noisy(views, sigma):
    rng = np.random.default_rng(0)
    return [np.uint8((it + rng.normal(0, sigma, it.shape)).clip(0, 255)) for it in views]


@pytest.mark.parametrize("sigma", [0, 1.5, 4])
def test_an_exact_sky_stays_far(sigma):
    left, right, true = street.pair(250, 140)
    found = refine(*noisy([left.image, right.image], sigma), true)
    assert np.mean(found[left.sky] > 2) < 0.08


def test_a_textured_wall_that_is_taken_for_sky_is_corrected():
    wall = np.random.default_rng(1).integers(30, 220, (32, 66, 3)).repeat(3, 0).repeat(3, 1)
    found = refine(*noisy([wall[:, :-6], wall[:, 6:]], 3), np.zeros((96, 192), np.float32))
    assert np.mean(np.abs(found - 6)[:, 16:] < 0.5) > 0.95


def test_a_plain_patch_of_a_near_wall_is_corrected():
    wall = np.random.default_rng(1).integers(30, 220, (32, 72, 3)).repeat(3, 0).repeat(3, 1)
    wall[40:60, 100:120] = 128
    found = refine(*noisy([wall[:, :-20], wall[:, 20:]], 1), np.full((96, 196), 23, np.float32))
    assert np.mean(np.abs(found - 20)[40:60, 100:120] < 1) > 0.9
