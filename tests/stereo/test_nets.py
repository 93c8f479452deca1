"""stereo/nets/: cost volumes, their lookup, upsampling, the transformer and shared batch norms."""

from unittest import mock

import pytest
import torch
import torch.nn.functional as F
from tiny_stereo import random
from torch import nn

from stereo.model import convex_upsample
from stereo.nets.cost_volume import CostLookup, GatherPlanes, concatenation, group_correlation
from stereo.nets.cost_volume import soft_argmin
from stereo.nets.hourglass import DisparityTransformer
from stereo.nets.shared_norm import SharedBatchNorm, share_batch_norms


@pytest.mark.parametrize("planes", [5, 12, 20])
def test_cost_volumes_are_correlations_and_concatenations(planes):
    left, right = random(2, 16, 3, 12), random(2, 16, 3, 12, seed=1)
    correlation = torch.zeros(2, 8, planes, 3, 12)
    both = torch.zeros(2, 32, planes, 3, 12)
    both[:, :16] = left.unsqueeze(2)
    l = F.normalize(left.view(2, 8, 2, 3, 12), dim=2)
    r = F.normalize(right.view(2, 8, 2, 3, 12), dim=2)
    for d in range(min(planes, 12)):
        correlation[:, :, d, :, d:] = (l[..., d:] * r[..., : 12 - d]).sum(2)
        both[:, 16:, d, :, d:] = right[..., : 12 - d]
    torch.testing.assert_close(group_correlation(left, right, planes, 8), correlation)
    torch.testing.assert_close(concatenation(left, right, planes), both)


@pytest.mark.parametrize("used", [(0, 1, 2), (1,)])
def test_lookups_in_a_row_share_one_gradient(used):
    """It is the sum of those of separate lookups, also where a loss ignores some of them."""
    torch.manual_seed(0)
    shapes = (2, 3, 8, 2, 12), (2, 4, 2, 12), (2, 4, 2, 12)
    leaves = [torch.randn(shape, requires_grad=True) for shape in shapes]
    disparities = 12 * torch.rand(3, 2, 1, 2, 12) - 2
    factors = torch.randn(3, 2, 2 * 5 * 4, 2, 12)
    lookup, found = CostLookup(*leaves, levels=2, radius=2), []
    for disparity in disparities:
        cost, lookup = lookup.read(disparity)
        found.append(cost)
    loss = sum((found[i] * factors[i]).sum() for i in used)
    with mock.patch.object(GatherPlanes, "apply", lambda it, index: (it.gather(2, index), it)):
        plain = CostLookup(*leaves, levels=2, radius=2)
        expected = sum((plain(disparities[i]) * factors[i]).sum() for i in used)
    wanted = torch.autograd.grad(expected, leaves)
    for _ in range(2):  # a second backward pass starts from zeros again
        torch.testing.assert_close(torch.autograd.grad(loss, leaves, retain_graph=True), wanted)


def test_unusual_batch_norms_are_left_to_pytorch():
    unusual = [{"affine": False}, {"track_running_stats": False}, {"momentum": None}]
    norms = nn.Sequential(*(nn.BatchNorm2d(3, **options) for options in [{}, *unusual]))
    kinds = [type(norm) for norm in share_batch_norms(norms)]
    assert kinds == [SharedBatchNorm, *3 * [nn.SyncBatchNorm]]


def test_the_lookup_finds_the_match():
    left = random(1, 16, 2, 24)
    lookup = CostLookup(torch.zeros(1, 4, 8, 2, 24), left, left.roll(-3, -1), levels=1, radius=4)
    features = lookup(torch.full((1, 1, 2, 24), 2.0))[:, 4 * 9 :]  # at right x - 2 + (-4 .. 4)
    assert (features[..., 6:18].argmax(1) == 3).all()  # one more to the left: disparity 3
    for far in (1e30, -1e30):
        assert not lookup(torch.full((1, 1, 2, 24), far)).any()


def test_soft_argmin_and_convex_upsampling():
    logits = torch.zeros(1, 8, 2, 2)
    logits[:, 5] = 50.0
    torch.testing.assert_close(soft_argmin(logits), torch.full((1, 1, 2, 2), 5.0))
    flat = convex_upsample(torch.full((2, 1, 6, 8), 2.5), random(2, 9, 24, 32))
    torch.testing.assert_close(flat[..., 4:-4, 4:-4], torch.full((2, 1, 16, 24), 10.0))
    middle = torch.full((1, 9, 8, 8), -100.0)
    middle[:, 4] = 100.0
    disparity = random(1, 1, 2, 2)
    enlarged = 4 * F.interpolate(disparity, scale_factor=4, mode="nearest")
    torch.testing.assert_close(convex_upsample(disparity, middle), enlarged)


def test_the_transformer_attends_along_the_disparity():
    x = random(1, 8, 6, 2, 2)
    other = x.clone()
    other[:, :, 5] += random(1, 8, 2, 2)
    model = DisparityTransformer(8).eval()
    over_heads = DisparityTransformer(8, over_heads=True).eval()
    assert (model(x)[:, :, 0] - model(other)[:, :, 0]).abs().max() > 1e-4  # planes see each other
    assert torch.equal(over_heads(x)[:, :, 0], over_heads(other)[:, :, 0])


@pytest.mark.expensive
def test_the_lookup_sums_gradients_in_float32():
    """The backward pass starts with the last reading: bf16 would stay at 512."""
    volume = torch.ones(1, 2, 8, 2, 8, dtype=torch.bfloat16, requires_grad=True)
    lookup, total = CostLookup(volume, *torch.ones(2, 1, 4, 2, 8), levels=1, radius=1), 0
    for weight in [1] * 8 + [512]:
        cost, lookup = lookup.read(torch.full((1, 1, 2, 8), 3.0))
        total = total + weight * cost.sum()
    total.backward()
    assert volume.grad.max() == 520
