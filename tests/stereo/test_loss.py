"""stereo/loss.py: each formula, empty masks, and the table of terms."""

import pytest
import torch
import torch.nn.functional as F
from tiny_stereo import random

from stereo import loss

LOSSES = {
    "disparity_l1_loss": {"max_disparity": 20.0},
    "disparity_smooth_l1_loss": {"beta": 0.5},
    "gradient_loss": {"signed": True},
    "multi_scale_loss": {"weights": [0.5, 0.7, 1.0]},
    "foundation_stereo_loss": {"gamma_mode": "adjusted"},
}


@pytest.mark.parametrize("name", LOSSES)
def test_losses_with_nothing_to_count_and_with_nan(name):
    pred = random(2, 1, 8, 12).abs().requires_grad_()
    out = {"init": F.avg_pool2d(pred, 4) / 4, "preds": [pred, 2 * pred]}
    truth = torch.full((2, 8, 12), torch.nan)
    mask = torch.zeros(2, 8, 12, dtype=torch.bool)
    table = {"stereo": {"term": {"function": name, "params": LOSSES[name]}}, "invalid": {}}
    batch = {"disparity": truth, "disparity_mask": mask, "label": torch.zeros(2)}
    value = loss.total_loss(out, batch, table)["loss"]
    value.backward(retain_graph=True)
    assert value == 0 and not pred.grad.any()
    mask[:, 2:6] = True
    truth[:, 2:6] = 1.5
    value = loss.total_loss(out, batch, table)["loss"]
    value.backward()
    assert value > 0 and pred.grad.isfinite().all() and pred.grad.any()


def test_loss_formulas():
    out = {"preds": [torch.tensor([[[[2.0, 5.0, 1.0]]]])]}
    truth = torch.tensor([[[2.5, 2.0, 30.0]]])
    mask = truth > 0
    l1 = loss.disparity_l1_loss(out, truth, mask, max_disparity=20.0)
    assert l1 == pytest.approx((0.5 + 3) / 2)
    smooth = loss.disparity_smooth_l1_loss(out, truth, mask, max_disparity=20.0)
    assert smooth == pytest.approx((0.125 + 2.5) / 2)
    clamped = loss.disparity_l1_loss(out, truth, mask, max_disparity=4.0, clamp_prediction=True)
    assert clamped == pytest.approx((0.5 + 2 + 29) / 3)  # all of the mask, the prediction is cut
    assert loss.gradient_loss(out, truth, mask) == pytest.approx(0.5 * (2.5 + 24) / 2)
    signed = loss.gradient_loss(out, truth, mask, signed=True)
    assert signed == pytest.approx(0.5 * (3.5 + 32) / 2)
    with pytest.raises(ValueError):
        loss.multi_scale_loss(out, truth, mask, [1.0, 1.0])  # for one iteration


def test_terms_count_by_the_share_of_their_samples_and_enter_the_sum():
    preds = [random(2, 1, 32, 64).requires_grad_() for _ in range(2)]
    out = {"init": random(2, 1, 8, 16).requires_grad_(), "preds": preds}
    truth = random(2, 32, 64).abs() + 1
    batch = {"disparity": truth, "disparity_mask": truth > 0, "label": torch.tensor([0, 1])}
    l1 = {"function": "disparity_l1_loss", "weight": 2.0}
    terms = {"l1": l1, "g": {"function": "gradient_loss"}}
    losses = loss.total_loss(out, batch, {"stereo": terms, "invalid": {}})
    want = (preds[1][0, 0] - truth[0]).abs().mean()
    assert losses["l1"].item() == pytest.approx(2.0 * 0.5 * want.item())
    assert losses["loss"].item() == pytest.approx((losses["l1"] + losses["g"]).item())
    losses["loss"].backward()
    assert not preds[1].grad[1].any()
    assert out["init"].grad is not None  # every parameter has a gradient, whatever the terms


@pytest.mark.parametrize(
    "term, message",
    [
        ({"function": "l7"}, "'l7'.*disparity_l1_loss"),
        ({"function": "foundation_stereo_loss", "params": {"gama": 0.9}}, "'gama'"),
        ({"function": "multi_scale_loss", "params": {"weights": [1, 1]}}, "loss.stereo.mine"),
        ("l1", "loss.stereo.mine"),
    ],
)
def test_terms_that_cannot_be_computed_are_named(term, message):
    with pytest.raises(ValueError, match=message):
        loss.check_losses({"stereo": {"mine": term}}, iters=4)


def test_the_initial_term_is_the_smooth_l1_of_the_initial_disparity_alone():
    start = torch.full((1, 1, 4, 4), 2.0, requires_grad=True)  # 8 pixels at the full size
    truth = torch.full((1, 16, 16), 11.0)
    out = {"init": start, "preds": [torch.zeros(1, 1, 16, 16)]}
    value = loss.initial_disparity_loss(out, truth, truth > 0)
    value.sum().backward()
    assert value.item() == pytest.approx(2.5) and (start.grad < 0).all()
