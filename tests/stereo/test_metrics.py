"""stereo/metrics.py: scores by image and by pixel."""

import math

import pytest
import torch

from stereo import metrics
from stereo.metrics import training_metrics


def test_metrics_of_images_and_of_pixels():
    truth = torch.tensor([[10.0, 10.0, 100.0, 100.0], [5.0, 5.0, 5.0, 5.0]])
    error = torch.tensor([[0.0, -4.0, 4.0, 6.0], [1.0, torch.nan, torch.nan, torch.nan]])
    mask = torch.tensor([[True] * 4, [True] + [False] * 3])
    rows = []
    for image in zip(truth + error, truth, mask, strict=True):
        rows.append(metrics.metrics(*image) | {"pixels": image[2].sum()})
    got = metrics.summary(rows)
    assert (got["images"], got["pixels"]) == (2, 5)
    assert got["per_image"]["d1_kitti"] == 25.0 and got["per_pixel"]["d1_kitti"] == 40.0
    assert got["per_image"]["bp3"] == pytest.approx(37.5)
    assert got["per_pixel"]["bp3"] == pytest.approx(60.0)
    assert got["per_image"]["epe"] == pytest.approx((3.5 + 1) / 2)
    assert got["per_pixel"]["epe"] == pytest.approx(3.0)
    assert got["per_pixel"]["rmse"] == pytest.approx(math.sqrt(69 / 5))


def test_metrics_of_nothing_and_of_no_numbers():
    truth = torch.full((4, 4), 5.0)
    mask = truth > 0
    assert metrics.metrics(truth * torch.nan, truth, mask)["bp5"] == 100.0  # no number is no match
    assert metrics.metrics(truth, truth, ~mask)["epe"].isnan()  # left out of logged means
    assert math.isnan(metrics.summary([])["per_image"]["epe"])


def test_the_log_has_the_error_of_the_first_iteration():
    truth = torch.full((1, 8, 8), 4.0)
    out = {"init": torch.zeros(1, 1, 2, 2), "preds": [truth[None] + error for error in (3, 2, 1)]}
    logged = training_metrics(out, {"disparity": truth, "disparity_mask": truth > 0})
    assert [logged[f"metric/{name}epe"] for name in ("init_", "first_", "")] == [4, 3, 1]
