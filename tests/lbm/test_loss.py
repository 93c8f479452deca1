"""lbm/loss.py: which points count, and how much."""

import pytest
import torch
from tiny_lbm import WEIGHTS, assert_same, clip, forward_pass, small

from lbm.loss import with_balanced_visibility


@pytest.mark.expensive
@pytest.mark.parametrize("case", ["nothing visible", "all padded", "queried last"])
def test_batches_without_a_scored_point_give_zero_losses(case):
    model = small().train()
    batch = clip()
    zero = set(WEIGHTS)
    if case == "nothing visible":
        batch["visible"][:] = False
        zero = {"classification", "regression"}
    elif case == "all padded":
        batch["valid"][:] = False
    else:
        batch["queries"][..., 0] = batch["video"].shape[1] - 1
    losses = forward_pass(model, batch)[1]
    assert {name for name in WEIGHTS if losses[name] == 0} == zero and losses["loss"].isfinite()
    losses["loss"].backward()
    assert all(p.grad.isfinite().all() for p in model.parameters() if p.grad is not None)


@pytest.mark.expensive
def test_padding_changes_nothing_and_points_do_not_interact():
    model = small(dropout=0.0, random_memory_mask_drop=0.0).train()
    batch = clip()
    points_axis = {"queries": 1, "tracks": 2, "visible": 2, "valid": 1}
    padded, turned = dict(batch), dict(batch)
    for name, axis in points_axis.items():
        nothing = torch.zeros_like(batch[name].narrow(axis, 0, 2))
        padded[name] = torch.cat((batch[name], nothing), axis)
        turned[name] = batch[name].flip(axis)
    out, losses = forward_pass(model, batch)
    for other in (padded, turned):
        same = forward_pass(model, other)[1]
        assert_same([same[name] for name in WEIGHTS], [losses[name] for name in WEIGHTS], 1e-5)
    assert_same([forward_pass(model, turned)[0]["cell"].flip(2)], [out["cell"]], 1e-4)


def test_rare_hidden_points_weigh_more_and_sure_visible_ones_nothing():
    visible = torch.ones(2, 2, 20, dtype=torch.bool)
    visible[0, 1, 0] = visible[1, 1, :8] = False
    logit = torch.full((2, 2, 20), 3.0)
    logit[:, 1, -1] = 1.5  # just above a threshold of 0.8
    batch = {"visible": visible, "queries": torch.zeros(2, 20, 3)}
    weight = with_balanced_visibility({"visibility": logit}, batch, 0.8)["visibility_weight"]
    assert weight[0, 1].tolist() == pytest.approx([6, *18 * [0], 0.7])
    assert (weight[1] == 1).all()
