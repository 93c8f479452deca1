"""Recognises the weights that a LoRA adapter was trained on, also after rounding to 16 bits."""

import numpy as np
import torch
from torch import Tensor

from . import lora

# {name of a weight: [its shape, and its `_probe` in each of _DTYPES]}
Probes = dict[str, list]
_DTYPES = (torch.float32, torch.float16, torch.bfloat16)
# As shares of a weight's norm. A matrix may hold an earlier adapter, which was rounded to float16
_TOLERANCE, _MATRIX_TOLERANCE = 1e-6, 1e-4


def probes_of(weights: dict[str, Tensor]) -> Probes:
    """Summarises all float tensors but batch statistics, which a LoRA run may update."""
    probes = {}
    for name, weight in weights.items():
        if weight.is_floating_point() and weight.numel() and ".running_" not in name:
            probes[name] = [list(weight.shape), *(_probe(weight.to(it)) for it in _DTYPES)]
    return probes


def _probe(weight: Tensor) -> float:
    """A fixed projection of a weight. Unlike the norm, it changes as much as the weight does."""
    matrix = torch.atleast_2d(weight).flatten(1).double()
    left, right = (torch.arange(1, size + 1).double().square().sin() for size in matrix.shape)
    return float(f"{float(left @ matrix @ right):.9g}")


def fault_of(weights: dict[str, Tensor], factors: dict[str, Tensor], stored: Probes) -> str:
    """Says why the adapter does not belong to these weights; "" if it does.

    Layers that the run has added or resized are not compared.
    """
    found = probes_of({name: weights[name] for name in stored if name in weights})
    found = {name: it for name, it in found.items() if it[0] == stored[name][0]}
    if _is_merged(found, factors, stored):
        return "is already merged into these weights: use them without --lora"
    for name, (_, exact, *rounded) in found.items():
        gaps = [exact - it for it in stored[name][1:]]
        gaps += [stored[name][1] - it for it in rounded]  # the run began with a rounded copy
        tolerance = _MATRIX_TOLERANCE if weights[name].ndim == 2 else _TOLERANCE
        if min(map(abs, gaps)) > tolerance * float(weights[name].float().norm()):
            fault = f"was trained on different base weights: {name} does not match"
            return f"{fault}. Pass the run's initial weights as --input"
    return ""


def _is_merged(found: Probes, factors: dict[str, Tensor], stored: Probes) -> bool:
    total = 0.0
    remaining = np.zeros(len(_DTYPES))
    for name in found:
        layer = name.removesuffix(".weight")
        if layer + lora.A in factors:
            change = _probe(factors[layer + lora.B].float() @ factors[layer + lora.A].float())
            total += abs(change)
            remaining += abs(found[name][1] - np.array(stored[name][1:]) - change)
    return bool(remaining.min() < total / 10)
