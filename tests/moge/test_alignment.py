"""nets/alignment.py: the solvers against a plain search, and in the cases that training meets."""

import math

import pytest
import torch

from moge.nets.alignment import align_scale, align_scale_shift, align_shift


def problems(kind: str, m: int, n: int, seed: int = 0):
    """m problems of n points: (points, target (m, n, 3), weight (m, n) with a third of it zero)."""
    g = torch.Generator().manual_seed(seed)
    target = torch.randn(m, n, 3, generator=g) + torch.tensor([0, 0, 4.0])
    noise = torch.randn(m, n, 3, generator=g)
    if kind == "unrelated":
        points = noise + torch.tensor([0, 0, 1.0])
    else:
        size = {"clean": 0.003, "noisy": 0.1, "outliers": 0.01}[kind]
        points = (target - torch.tensor([0, 0, 0.5])) / 1.7 + size * noise
    if kind == "outliers":
        far = 3 * noise + torch.tensor([0, 0, 3.0])
        points = torch.where(torch.rand(m, n, 1, generator=g) < 0.3, far, points)
    weight = torch.rand(m, n, generator=g) * (torch.rand(m, n, generator=g) > 0.33)
    return points, target, weight


def cost(p, g, w, s, t, trunc):
    error = w.double()[..., None] * (s.double()[:, None, None] * p + t.double()[:, None] - g).abs()
    return error.clamp(max=trunc or math.inf).sum((1, 2))


def least_cost(p, g, w, trunc, shifted):
    """Over all anchors, and for each over all scales that make some term zero, one by one."""
    best = torch.full((len(p),), torch.inf, dtype=torch.double)
    axes = torch.arange(p.shape[2]) >= p.shape[2] - shifted
    for m in range(len(p)):
        for k in (w[m] > 0).nonzero()[:, 0]:
            x = ((p[m] - p[m, k] * axes) * w[m][:, None]).flatten().double()
            y = ((g[m] - g[m, k] * axes) * w[m][:, None]).flatten().double()
            error = ((y / x)[x != 0][:, None] * x - y).abs()
            best[m] = min(best[m], error.clamp(max=trunc or math.inf).sum(1).min())
    return best


@pytest.mark.parametrize("trunc", [None, 1.0, 0.1])
@pytest.mark.parametrize("kind", ["clean", "noisy", "outliers", "unrelated"])
def test_optimum_over_all_anchors(kind, trunc):
    p, g, w = problems(kind, 6, 24)
    for axes, shifted in ((slice(0, 3), 1), (slice(0, 3), 3), (slice(2, 3), 1)):
        x, y = p[..., axes], g[..., axes]
        s, t = align_scale_shift(x, y, w, trunc, shifted)
        best = least_cost(x, y, w, trunc, shifted)
        torch.testing.assert_close(cost(x, y, w, s, t, trunc), best, rtol=1e-5, atol=1e-5)


@pytest.mark.expensive
def test_a_scale_alone_is_the_global_optimum_on_a_fine_grid():
    p, g, w = problems("outliers", 5, 40)
    for trunc in (None, 0.5):
        found = cost(p, g, w, align_scale(p, g, w, trunc), torch.zeros(5, 3), trunc)
        scales = torch.linspace(-5, 5, 2001)[:, None].expand(-1, 5)
        grid = torch.stack([cost(p, g, w, s, torch.zeros(5, 3), trunc) for s in scales]).amin(0)
        assert (found <= grid * (1 + 1e-6)).all() and (found >= grid * 0.99).all()


def test_a_shift_is_the_median_of_each_axis():
    p, g, _ = problems("noisy", 3, 41)
    torch.testing.assert_close(align_shift(p, g, torch.ones(3, 41)), (g - p).median(1).values)


def test_a_problem_with_nan_leaves_the_others_alone():
    p, g, w = problems("noisy", 6, 20)
    whole, _ = align_scale_shift(p, g, w, 1.0)
    p[2, 4] = torch.nan
    s, _ = align_scale_shift(p, g, w, 1.0)
    keep = torch.arange(6) != 2
    torch.testing.assert_close(s[keep], whole[keep])


@pytest.mark.parametrize("shifted", [1, 3])
def test_no_problem_and_no_weight(shifted):
    none = torch.rand(0, 5, 3)
    s, t = align_scale_shift(none, none, none[..., 0], 1.0, shifted)
    assert s.shape == (0,) and t.shape == (0, 3)
    p, g, w = problems("clean", 2, 30)
    w[0] = 0
    p.requires_grad_()
    s, t = align_scale_shift(p, g, w, 1.0, shifted)
    assert s[0] == 0 and (t[0] == 0).all() and 1.6 < s[1] < 1.8
    (s.sum() + t.sum()).backward()
    assert p.grad.isfinite().all() and not p.grad[0].any() and p.grad[1].any()


def test_constant_prediction_and_constant_truth():
    p, g, w = problems("noisy", 2, 30)
    s, t = align_scale_shift(p * 0 + 1, g, w, 1.0, 1)
    assert s.isfinite().all() and t.isfinite().all()
    s, t = align_scale_shift(p, g * 0 + 2, w, 1.0)
    torch.testing.assert_close(s, torch.zeros(2))
    torch.testing.assert_close(t, torch.full((2, 3), 2.0))


def test_the_gradient_is_that_of_the_two_chosen_points():
    p, g, w = problems("noisy", 3, 25)
    p = p.double().requires_grad_()
    s, t = align_scale_shift(p, g.double(), w.double(), 1.0)
    (s.sum() + t.sum()).backward()
    assert ((p.grad != 0).any(-1).sum(1) <= 2).all()
    g1 = torch.Generator().manual_seed(1)
    step = 1e-6 * torch.randn(p.shape, generator=g1, dtype=torch.double)
    s1, t1 = align_scale_shift(p.detach() + step, g.double(), w.double(), 1.0)
    change = (s1.sum() + t1.sum() - s.sum() - t.sum()).item()
    assert abs(change - (p.grad * step).sum().item()) < 1e-3 * abs(change) + 1e-9


@pytest.mark.parametrize(("trunc", "best"), [(None, 2.0), (1.0, 2.2)])
@pytest.mark.parametrize("value", [1.0, 1 / 3, 0.0])
def test_a_constant_is_aligned_to_the_weighted_median(value, trunc, best):
    """As the constant plane among moge's baselines is."""
    truth = torch.tensor([30.0, 2.0, 1.0, 2.5, 3.0, 2.2, 50.0])
    weight = 1 / truth
    points = torch.full((1, 7, 1), value)
    scale, shift = align_scale_shift(points, truth.view(1, 7, 1), weight[None], trunc)
    assert (scale * value + shift).item() == pytest.approx(best)


@pytest.mark.gpu
def test_cuda_agrees():
    p, g, w = problems("outliers", 64, 64)
    for trunc, shifted in ((1.0, 1), (1.0, 3), (None, 1), (None, 3)):
        known = cost(p, g, w, *align_scale_shift(p, g, w, trunc, shifted), trunc)
        s, t = align_scale_shift(p.cuda(), g.cuda(), w.cuda(), trunc, shifted)
        found = cost(p, g, w, s.cpu(), t.cpu(), trunc)
        torch.testing.assert_close(found, known, rtol=1e-5, atol=1e-5)
