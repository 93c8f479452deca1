"""stereo/baselines.py: SGBM, and the refinement of a network's disparities with it."""

import numpy as np
import pytest
import street
from stereo_pairs import rendered

from stereo import baselines
from stereo.baselines import refine
from stereo.tools.textures import textured_pair


def test_sgbm_beats_a_constant_and_fills_its_holes():
    left, right, truth, _ = rendered()
    known = truth > 0
    constant = baselines.constant(left, right, truth)
    matched = baselines.sgbm(left, right, truth)
    errors = [np.abs(got - truth)[known].mean() for got in (matched, constant)]
    assert errors[0] < 0.5 * errors[1] and np.isfinite(matched).all()
    holes = np.float32([[0, 3, -1, 0, 5], [0, 0, 0, 0, 0]])
    assert baselines.fill_holes(holes).tolist() == [[3, 3, 3, 3, 5], [0] * 5]


def test_a_rough_disparity_is_refined():
    left, right, truth = textured_pair(np.random.default_rng(3))
    columns = np.arange(truth.shape[1])
    seen = columns >= truth + 1.5
    rough = np.where(seen, truth + 1.5, 60).astype(np.float32)
    refined = baselines.refine(left, right, rough)
    assert refined.shape == truth.shape and np.abs(refined - truth)[seen].mean() < 0.5
    assert np.abs(refined - truth)[~seen].mean() < 3
    plain = np.full_like(left, 128)  # nothing to match: the network's own
    kept = baselines.refine(plain, plain, rough)
    assert np.allclose(kept[seen], rough[seen]) and kept[~seen].max() < 30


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


def test_a_matcher_that_sees_noise_does_not_overwrite_the_network():
    rng = np.random.default_rng(0)
    *views, truth = textured_pair(rng, (96, 256), 60.0)
    dark = [np.uint8(0.1 * view + rng.normal(40, 8, view.shape)) for view in views]
    assert np.abs(refine(*dark, truth) - truth)[:, 60:].max() <= truth.max() / 5
