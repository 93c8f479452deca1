"""Speeds up the untruncated L1 scale-and-shift alignment by pruning anchors (see alignment.py).

An anchor is a point that the alignment maps exactly onto its target.
Without truncation, an anchor's cost is convex in the scale. At a fixed scale, the costs of all
anchors follow from one sort of the residuals per axis. So each trial scale gives every anchor a
cost and a slope, and two slopes of opposite sign give a lower bound on that anchor's cost.
"""

import math

import torch
from torch import Tensor

TRIES = 40  # maximum number of trial scales
EXACT = 1e-9  # relative cost differences below this are ignored
ROUNDING = 1e-12  # rounding tolerance, as a fraction of the cost at scale 0
# On a GPU a trial costs some hundred launches and a wait, and the last few anchors take most of the
# trials. So it stops once the remaining anchors have so many terms, which it solves in one pass
GPU_TERMS = 2**21


def possible_anchors(
    points: Tensor, target: Tensor, weight: Tensor, shifted: int, scale: Tensor, reach: Tensor
) -> Tensor:
    """Returns a mask (M, n) of the points that may be the anchor with the lowest alignment cost.

    One or a few of the n points remain in each of the M alignment problems; on a GPU, more.
    points, target: (M, C, n); weight: (M, n). The best scale is within `reach` of `scale`, (M,).
    """
    points, target, weight = points.double(), target.double(), weight.double()
    scale = scale.double()
    usable = weight > 0
    rounding = ROUNDING * (weight[:, None] * target.abs()).sum((1, 2))[:, None]
    # Per anchor, (scale, cost, slope) of the closest trials to the left and right of its optimum
    left = torch.full((3, *weight.shape), -torch.inf, dtype=weight.dtype, device=weight.device)
    right = torch.full_like(left, torch.inf)
    least = torch.full_like(rounding, torch.inf)
    best = torch.zeros_like(least, dtype=torch.int64)
    few_enough = len(points)
    if points.is_cuda:
        few_enough = max(few_enough, GPU_TERMS // math.prod(points.shape[1:]))
    now = scale - reach
    for number in range(TRIES):
        cost, slope = costs_at(points, target, weight, shifted, now)
        usable = usable & cost.isfinite()
        cost = torch.where(usable, cost, torch.inf)
        value, anchor = cost.min(1, keepdim=True)
        best = torch.where(value < least, anchor, best)
        least = torch.minimum(value, least)

        tried = torch.stack([now[:, None].expand_as(cost), cost, slope])
        left = torch.where((slope < 0) & (tried[0] > left[0]), tried, left)
        right = torch.where((slope >= 0) & (tried[0] < right[0]), tried, right)
        lowest, bound = crossing(left, right)
        possible = usable & (bound < least * (1 - EXACT) - rounding)
        possible.scatter_(1, best, True)
        if number < 2:
            now = scale + (1 - number) * reach
            continue
        if possible.sum() <= few_enough:
            break
        next_one = torch.where(possible, bound, torch.inf).argmin(1, keepdim=True)
        now = lowest.gather(1, next_one)[:, 0]
        now = torch.where(now.isfinite(), now, scale)
    return possible & usable


def crossing(left: Tensor, right: Tensor) -> tuple[Tensor, Tensor]:
    """Intersects two tangents of a convex cost, each (3, ...) with scale, cost and slope.

    Returns the scale at the intersection and a lower bound on the cost (-inf if there is none).
    """
    (a, cost_a, slope_a), (b, cost_b, slope_b) = left, right
    place = (cost_b - cost_a + slope_a * a - slope_b * b) / (slope_a - slope_b)
    bound = cost_a + slope_a * (place - a)
    return place, torch.where(slope_b == 0, cost_b, bound).nan_to_num(-torch.inf)


def costs_at(
    points: Tensor, target: Tensor, weight: Tensor, shifted: int, scale: Tensor
) -> tuple[Tensor, Tensor]:
    """Returns each anchor's cost (M, n) at `scale` (M,), and its derivative w.r.t. the scale."""
    rest = target - scale[:, None, None] * points  # (M, C, n)
    weight = weight[:, None]
    fixed = weight * rest[:, :-shifted]
    cost = fixed.abs().sum((1, 2))[:, None]
    slope = -(weight * fixed.sign() * points[:, :-shifted]).sum((1, 2))[:, None]

    rest, order = rest[:, -shifted:].sort(-1)
    points = points[:, -shifted:].gather(2, order)
    weight = weight.expand_as(points).gather(2, order)
    balance = below_less_above(weight)
    costs = rest * balance - below_less_above(weight * rest)
    slopes = below_less_above(weight * points) - points * balance
    back = order.argsort(-1)
    return cost + costs.gather(2, back).sum(1), slope + slopes.gather(2, back).sum(1)


def below_less_above(values: Tensor) -> Tensor:
    """For each index i of the last axis, returns sum(values[: i + 1]) - sum(values[i + 1 :])."""
    below = values.cumsum(-1)
    return 2 * below - below[..., -1:]
