"""metrics.py: known and absurd predictions."""

import math
from unittest import mock

import pytest
import torch

from moge.metrics import boundary_f1, compute_metrics, errors, normal_errors
from moge.nets import alignment
from moge.nets.geometry import depth_to_points
from moge.training.validation import _scores_of


def test_metrics_of_absurd_predictions():
    """Negative depth is never right, and NaN is no edge."""
    assert errors(torch.tensor([-1.0, 1.0]), torch.ones(2))["delta1"] == 0.5
    gt = torch.ones(12, 12)
    gt[:, 6:] = 2
    assert boundary_f1(gt, gt, gt > 0, 1) == pytest.approx(1)
    assert boundary_f1(torch.full_like(gt, torch.nan), gt, gt > 0, 1) == 0


def test_negative_depth_passes_only_in_the_official_metric():
    mask = torch.zeros(64, 64, dtype=torch.bool)
    mask[0, :4] = True
    truth = {"depth": torch.ones(64, 64), "points": torch.ones(64, 64, 3), "is_metric": True}
    truth |= {"depth_mask": mask, "has_sharp_boundary": False}
    pred = {"depth_metric": torch.tensor([1.0, 1.0, 2.0, -1.0]).repeat(64, 16)}
    assert compute_metrics(pred, truth)["depth_metric"]["delta1"] == 0.5
    official = truth | {"negative_depth_passes": True}
    assert compute_metrics(pred, official)["depth_metric"]["delta1"] == 0.75


def test_the_error_of_normals_is_their_angle():
    K = torch.tensor([[1.0, 0, 0.5], [0, 1, 0.5], [0, 0, 1]])
    mask = torch.ones(32, 32, dtype=torch.bool)
    mask[:8] = False
    wall = {"points": depth_to_points(torch.where(mask, 2.0, 9.0), K), "depth_mask": mask}
    tilted = torch.tensor([0.5, 0, -(0.75**0.5)]).expand(32, 32, 3)
    assert normal_errors(tilted, wall)["mae"] == pytest.approx(30, abs=0.01)


def test_a_failed_prediction_is_a_miss_without_a_search_of_all_anchors():
    """Beside its infinities, a diverged network has numbers that overflow the search's bounds."""
    random = torch.rand(2, 16, 16, generator=torch.Generator().manual_seed(0))
    K = torch.tensor([[1.0, 0, 0.5], [0, 1, 0.5], [0, 0, 1]])
    depth = 1 + random[0]
    truth = {"depth": depth, "points": depth_to_points(depth, K), "depth_mask": depth > 0}
    truth |= {"is_metric": False, "has_sharp_boundary": False}
    diverged = (-20 + 110 * random[1]).exp()
    with mock.patch.object(alignment, "solve_scale", wraps=alignment.solve_scale) as solve:
        scores = _scores_of({"points_affine_invariant": depth_to_points(diverged, K)}, truth)
    assert scores["failed"] and math.isnan(scores["points_affine_invariant.rel"])
    assert sum(len(call.args[0]) for call in solve.call_args_list) < 10
