"""Judges the results of the default settings against float32, so that a fast wrong one fails.

Three computations get the same weights and inputs: `exact` in float32 without TF32, `plain` in the
default precision with none of the means for speed, and `fast` with the defaults. Against `exact`,
each output, loss term and module's gradient of `fast` may err twice as much as that of `plain`.
A kernel that is wrong in both shows in the median error. Single ones have no fixed limit, as parts
of an untrained network amplify any rounding.
"""

import math
import os
import statistics
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

import torch
from torch import Tensor

from common.gpu import VARIABLES

from .turns import Result

Values = dict[str, Tensor]  # {"KIND/name": a sample of its entries}
# Relative errors of each kind: one that always passes, and the limit of the median
LIMITS = {"outputs": (0.01, 0.1), "losses": (0.02, 0.05), "gradients": (0.05, 0.5)}


def sample_of(values: Tensor, most: int = 2**20) -> Tensor:
    """Some of the entries, always the same ones, on the CPU."""
    values = values.detach().flatten()
    if len(values) > most:
        places = torch.randint(len(values), (most,), generator=torch.Generator().manual_seed(0))
        values = values[places.to(values.device)]
    return values.cpu().double()


@contextmanager
def plain_kernels() -> Iterator[None]:
    """Turns CUDA graphs and cuDNN's attention off, as a user would."""
    with mock.patch.dict(os.environ, dict.fromkeys(VARIABLES, "0")):
        yield


def error_of(found: Tensor, exact: Tensor, ignored: float = 0.0) -> float:
    """The root mean square of the differences, relative to that of `exact`.

    ignored: the share of the largest differences to leave out, where results hang on an argmax.
    """
    if found.shape != exact.shape or not (found.isfinite().all() and exact.isfinite().all()):
        return math.inf
    differences = (found - exact).square().sort().values
    kept = differences[: math.ceil((1 - ignored) * len(differences))]
    return float(kept.mean().sqrt() / exact.square().mean().sqrt().clamp(min=1e-12))


def compare(exact: Values, plain: Values, fast: Values, ignored: float = 0.0) -> Result:
    """All errors of `fast` and `plain`, the median of each kind, and "error" if one is too large.

    ignored: see `error_of`; it applies to the outputs.
    """
    errors = {}
    for name, values in exact.items():
        share = ignored if name.startswith("outputs/") else 0.0
        errors[name] = [error_of(it[name], values, share) for it in (fast, plain)]
    result: Result = {"errors": errors}
    faults = []
    for kind, (least, most) in LIMITS.items():
        of_kind = {name: pair for name, pair in errors.items() if name.startswith(f"{kind}/")}
        for name, (error, usual) in of_kind.items():
            if error > max(least, 2 * usual) or math.inf in (error, usual):
                faults.append(f"{name} is {error:.2g} from float32, with plain kernels {usual:.2g}")
        if of_kind:
            result[kind] = statistics.median(error for error, _ in of_kind.values())
            if result[kind] > most:
                faults.append(f"the {kind} are {result[kind]:.2g} from float32")
    return result | ({"error": faults[0]} if faults else {})
