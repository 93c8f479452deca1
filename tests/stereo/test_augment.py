"""stereo/augment.py: crops, flips and colour changes, on a scene whose disparities are known."""

import numpy as np
import pytest
from stereo_pairs import rendered

from stereo import augment


def test_a_whole_picture_is_cut_without_resampling():
    _, right, _, right_truth = rendered()
    size = (120, 160)
    matrix = augment.draw_crop(np.random.default_rng(0), size, size, (1.0, 1.0), mirror=True)
    assert np.array_equal(augment.cut_image(right, matrix, size), right[:, ::-1])
    cut = augment.cut_disparity(right_truth, matrix, size)
    assert np.array_equal(cut, right_truth[:, ::-1])


def test_disparities_of_the_right_view_can_be_made():
    _, _, truth, right_truth = rendered()
    made = augment.right_view_disparity(truth)
    both = (made > 0) & (right_truth > 0)
    assert both.mean() > 0.5
    assert np.median(np.abs(made - right_truth)[both]) < 0.3


def test_imperfect_rectification_moves_rows_and_never_columns():
    size = (100, 140)
    matrix = augment.draw_crop(np.random.default_rng(1), (120, 160), size, (1.0, 1.0))
    rows, columns = np.mgrid[:120, :160].astype(np.uint8)
    picture = np.stack([rows, columns, columns], -1)
    plain = augment.cut_image(picture, matrix, size).astype(int)
    lower = augment.cut_image(picture, augment.misalign(matrix, 2, 0, 140), size)
    turned = augment.cut_image(picture, augment.misalign(matrix, 0, 1.0, 140), size)
    assert np.array_equal(lower[:-2], plain[2:])
    assert np.array_equal(turned[..., 1], plain[..., 1])
    slope = (turned[50, -1, 0] - turned[50, 0, 0]) / 139
    assert slope == pytest.approx(np.tan(np.radians(1.0)), abs=0.01)
    assert abs(turned[50, 70, 0] - plain[50, 70, 0]) <= 1  # about the middle


def test_sparse_truth_is_moved_point_by_point():
    _, _, truth, _ = rendered()
    thin = np.random.default_rng(0).random(truth.shape) < 0.1
    points = np.where(thin, truth, 0)
    matrix = augment.draw_crop(np.random.default_rng(2), points.shape, (64, 96), (1.3, 1.3))
    moved = augment.move_points(points, matrix, (64, 96))
    dense = augment.cut_disparity(truth, matrix, (64, 96))
    both = (moved > 0) & (dense > 0)
    assert 0.02 < both.mean() < 0.12 and np.median(np.abs(moved - dense)[both]) < 0.2


def test_a_pair_that_is_smaller_than_the_crop_is_enlarged_and_not_padded():
    rng = np.random.default_rng(0)
    assert augment.draw_scale(rng, (100, 200), (320, 736), False, False) == (3.68, 3.68)


@pytest.mark.parametrize("preset", augment.JITTER)
def test_colours_change_alike_in_both_views_or_mostly(preset):
    left, _, _, _ = rendered()
    alike = 0
    for seed in range(40):
        rng = np.random.default_rng(seed)
        first, second = augment.jitter(left, left, rng, preset)
        alike += np.array_equal(first, second)
        assert first.dtype == np.uint8 and not np.array_equal(first, left)
    assert alike == 40 if preset == "raft_sparse" else 20 < alike < 40


def test_each_colour_change_is_its_definition():
    image = np.random.default_rng(0).integers(30, 200, (20, 30, 3), dtype=np.uint8)
    grey = (image @ np.array([0.299, 0.587, 0.114]))[..., None]
    wanted = {
        ("brightness", 1.2): image * 1.2,
        ("contrast", 0.8): grey.mean() + 0.8 * (image - grey.mean()),
        ("saturation", 0.0): grey.repeat(3, -1),
        ("saturation", 1.4): grey + 1.4 * (image - grey),
        ("gamma", 0.8): 255 * (image / 255) ** 0.8,
    }
    for (kind, factor), want in wanted.items():
        got = augment.change_colours(image, kind, factor)
        assert np.abs(got - want.clip(0, 255)).max() < 1.7, kind
    red = np.full((2, 2, 3), (200, 50, 50), np.uint8)
    turned = augment.change_colours(red, "hue", 1 / 3)
    assert np.abs(turned.astype(int) - (50, 200, 50)).max() <= 4


def test_what_the_other_camera_does_not_see_is_0():
    left = np.float32([[1, 1, 1, 1, 3, 3, 1, 1]])
    right = np.float32([[1, 3, 3, 1, 1, 1, 1, 1]])
    number = np.arange(1, 9)[None]
    maps = augment.exchange_views({"a": number, "right_b": number}, left, right)
    assert maps["a"].tolist() == [[2, 5, 6, 0, 0, 7, 8, 0]]
    assert maps["right_b"].tolist() == [[0, 1, 0, 0, 2, 3, 6, 7]]
