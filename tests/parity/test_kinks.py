"""Either side of a kink passes, but only for inputs that are on it up to rounding."""

from functools import partial

import golden
import pytest
import torch
import torch.nn.functional as F
from kinks import on_either_side
from torch.utils.checkpoint import checkpoint


def read_between(place):
    """Linear interpolation in a table, as lbm's attention does it in two dimensions."""
    table = torch.tensor([0.0, 1.0, 5.0, 5.0])
    cell = place.detach().floor()
    return torch.lerp(table[cell.long()], table[cell.long() + 1], place - cell)


def check(function, value: float, slope: float) -> None:
    x = torch.tensor([value, 1.5], requires_grad=True)
    function(x * 1).sum().backward()
    golden.close(x.grad[0], slope, atol=1e-3, what="slope")


# function, its kink, and the slopes below and above it
FUNCTIONS = [
    (torch.nn.ReLU(inplace=True), 0, 0, 1),
    (partial(checkpoint, F.relu, use_reentrant=False), 0, 0, 1),
    (F.leaky_relu, 0, 0.01, 1),
    (torch.abs, 0, -1, 1),
    (lambda x: x.clamp(max=2), 2, 1, 0),
    (read_between, 1, 1, 4),
]


@pytest.mark.parametrize("function, kink, below, above", FUNCTIONS)
def test_either_side_passes_within_rounding(function, kink, below, above):
    for offset in (-1e-6, 1e-6):
        for slope in (below, above):
            on_either_side(check, function, kink + offset, slope)
    with pytest.raises(golden.Mismatch, match="slope"):  # too far from the kink
        on_either_side(check, function, kink + 1e-3, below)
    with pytest.raises(golden.Mismatch, match="slope"):  # of neither side
        on_either_side(check, function, kink + 1e-6, above + 0.01)


@pytest.mark.parametrize("value", [-1e-7, 0.0, 1e-7])
@pytest.mark.parametrize("slope", [-1, 0, 1])
def test_an_error_that_vanishes_has_three_slopes(value, slope):
    on_either_side(check, torch.abs, value, slope)
