"""Golden gradients that do not depend on the processor's rounding at a kink.

The gradient of a ReLU, an absolute value, a clamp or a bilinear reading jumps at certain inputs. An
input that lies there up to rounding falls on one side in the official run, and perhaps on the other
here. Float64 does not help: the golden values keep their side, and some inputs are on the kink
exactly, such as the L1 error of the point that sets Pi3's scale. So a case that fails is run
again with such inputs on their other side, and must then pass with the same tolerances.

To imitate other processors, set MKL_CBWR=COMPATIBLE, or ATEN_CPU_CAPABILITY to default or avx2.
"""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import golden
import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode

ROUNDING = 5e-5  # an input this near a kink may be on either side; less, among numbers below 1
STEP = 1e-6  # how far beyond its kink an input is moved
TRIALS = 30  # inputs that are moved, one after the other, before the case fails

AT_ZERO = (F.relu, F.leaky_relu, torch.relu, Tensor.relu)
ABSOLUTE = (torch.abs, Tensor.abs)  # with a third slope, 0, on the kink itself
CLAMP = (torch.clamp, Tensor.clamp)
FLOOR = (torch.floor, Tensor.floor)  # finds the cell of a bilinear reading


class Move(NamedTuple):
    """An input on the other side of a kink."""

    call: int  # the number of the call
    index: int  # in the flattened input
    value: float  # the new one
    distance: float  # from the kink, as a share of the rounding


def kinks_of(function: Callable, x: Tensor, *args, min=None, max=None, **_) -> list[Tensor]:
    """The values at which the gradient of a call jumps, each of the shape of x."""
    if function in FLOOR:
        return [x.round()]
    places = (*args, min, max) if function in CLAMP else (0,)
    return [torch.full_like(x, place) for place in places if isinstance(place, int | float)]


def slope(function: Callable, value: float, *args, **kwargs) -> Tensor:
    """Of a function that is linear between its kinks; on a kink the mean of both sides."""
    ends = function(value + torch.tensor([-STEP, STEP], dtype=torch.float64) / 2, *args, **kwargs)
    return (ends[1] - ends[0]) / STEP


class Sides(TorchFunctionMode):
    """Applies moves, and finds all possible ones: {move: its share of its tensor's gradient}."""

    def __init__(self, moves: list[Move]):
        super().__init__()
        self.moves = moves
        self.possible: dict[Move, float] = {}
        self.calls = 0

    def __torch_function__(self, function, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        has_kinks = function in (*AT_ZERO, *ABSOLUTE, *CLAMP, *FLOOR) and torch.is_grad_enabled()
        if not has_kinks or not (args[0].requires_grad or function in FLOOR):
            return function(*args, **kwargs)
        x, *rest = args
        self.calls += 1
        found = []
        for kink in kinks_of(function, x.detach(), *rest, **kwargs):
            found += self.near(function, x.detach().flatten(), kink.flatten())
        moves = [move for move in self.moves if move in found]
        out = function(x, *rest, **kwargs)
        if function in FLOOR:
            self.possible |= dict.fromkeys(found, 0.0)  # without a gradient: they are tried last
            for move in moves:
                out[torch.unravel_index(torch.tensor(move.index), out.shape)] = move.value // 1
        elif found:
            slopes = {move.index: slope(function, move.value, *rest, **kwargs) for move in moves}
            out.grad_fn.register_hook(partial(self.backward, found, slopes))
        return out

    def backward(self, found: list[Move], slopes: dict[int, Tensor], to_inputs, to_outputs):
        """Note the shares of the gradient, and pass it on by the slopes of the moved inputs. In the
        forward pass a move would be lost where `checkpoint` computes it again.
        """
        gradient = to_outputs[0].flatten()
        shares = gradient.abs() / gradient.norm()
        self.possible |= {move: shares[move.index].item() for move in found if shares[move.index]}
        passed = to_inputs[0].flatten().clone()
        for index, factor in slopes.items():
            passed[index] = gradient[index] * factor
        return passed.view(to_inputs[0].shape), *to_inputs[1:]

    def near(self, function: Callable, x: Tensor, kink: Tensor) -> list[Move]:
        """The moves of the inputs that are on a kink up to rounding."""
        if not x.numel():
            return []
        size = torch.where(kink == 0, x.nan_to_num().abs().max(), kink.abs())
        distance = (x - kink).abs() / (ROUNDING * size.clamp(max=1))
        doubtful = distance < 1
        if function not in ABSOLUTE:
            doubtful &= distance > 0  # not by chance, but by a mask or an earlier ReLU
        moves = []
        for index in doubtful.nonzero()[:, 0].tolist():
            sides = {-1, 0, 1} if function in ABSOLUTE else {-1, 1}
            for side in sorted(sides - {(x[index] - kink[index]).sign().item()}):
                value = kink[index].item() + side * STEP
                moves.append(Move(self.calls, index, value, distance[index].item()))
        return moves


def on_either_side(check: Callable[..., None], *arguments) -> None:
    """check(*arguments), which compares by `golden.close`, must pass with the inputs at kinks on
    one of their sides. Inputs are moved one by one, and stay where that helps: first those that
    are nearest to their kink and have the most gradient.
    """
    try:
        return check(*arguments)
    except golden.Mismatch as error:
        failure = error

    def attempt(moves: list[Move]) -> tuple[list[float], dict[Move, float]]:
        with golden.measuring() as misfits, Sides(moves) as sides:
            check(*arguments)
        return misfits, sides.possible

    def total(misfits: list[float]) -> float:
        return sum(misfit**2 for misfit in misfits)

    kept: list[Move] = []
    best, possible = attempt(kept)
    order = sorted(possible, key=lambda move: -possible[move] / (move.distance + 0.01))
    for move in order[:TRIALS]:
        if max(best) <= 1:
            break
        misfits, _ = attempt([*kept, move])
        if total(misfits) < total(best):
            kept.append(move)
            best = misfits
    if max(best) > 1:
        raise failure
    print(f"passes with inputs on the other side of their kinks: {kept}")
