"""Finds and reads the golden cases: $PARITY_DIR, by default the public cases beside this file."""

import importlib.util
import json
import os
from contextlib import contextmanager
from functools import cache, lru_cache
from pathlib import Path
from types import ModuleType
from unittest import mock

import numpy as np
import torch

OWN = Path(__file__).parent / "cases"
ROOT = Path(os.environ.get("PARITY_DIR", OWN))


@cache
def module(name: str) -> ModuleType:
    """Import a helper that stands beside the cases (or beside ours), e.g. module('fill') or
    module('lbm/inputs').
    """
    path = next(p for p in (ROOT / f"{name}.py", OWN / f"{name}.py") if p.exists())
    spec = importlib.util.spec_from_file_location("golden_" + name.replace("/", "_"), path)
    loaded = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(loaded)
    return loaded


def names(system: str) -> list[str]:
    """Every case of a system, in name order; an empty folder is an error, never an empty test."""
    found = sorted(p.stem for p in (ROOT / system).glob("*.json"))
    if not found:
        raise FileNotFoundError(
            f"no parity case in {ROOT / system}: set PARITY_DIR to the folder of golden values"
        )
    return found


def load(system: str, name: str) -> tuple[dict, dict[str, np.ndarray]]:
    """Return (the case's JSON, its arrays; empty where it has none)."""
    case = json.loads((ROOT / system / f"{name}.json").read_text())
    path = ROOT / system / f"{name}.npz"
    if not path.exists() and isinstance(case.get("arrays"), str):
        path = path.with_name(case["arrays"])
    if not path.exists():
        return case, {}
    with np.load(path, allow_pickle=False) as stored:
        return case, dict(stored)


def filled(shapes: dict, fill=None) -> dict[str, torch.Tensor]:
    """Weights by name from fill.py (or from `fill`, a function of {name: shape})."""
    shapes = {name: tuple(shape) for name, shape in shapes.items()}
    if fill:
        return {name: torch.tensor(value) for name, value in fill(shapes).items()}
    weights = {name: drawn(name, shape) for name, shape in shapes.items()}
    assert not any(value._version for value in weights.values()), "a test changed shared weights"
    return weights


@lru_cache(maxsize=1500)
def drawn(name: str, shape: tuple[int, ...]) -> torch.Tensor:
    """One weight of fill.py. Neighbouring cases share most of theirs."""
    return torch.as_tensor(module("fill").fill_array(name, shape))


@contextmanager
def uninitialised():
    """Networks are built without random weights: the cases give them all."""
    keep = lambda tensor, *args, **kwargs: tensor
    names = ("kaiming_uniform_", "uniform_", "normal_", "trunc_normal_")
    with mock.patch.multiple(torch.nn.init, **dict.fromkeys(names, keep)):
        yield


class Mismatch(AssertionError):
    """Values differ from the golden ones by more than is allowed."""


measured: list[list[float]] = []  # the list of `measuring`, while that lasts


@contextmanager
def measuring():
    """A list in which `close` notes its largest error as a multiple of the allowed one, instead of
    failing.
    """
    measured.append([])
    try:
        yield measured[-1]
    finally:
        measured.pop()


def note(what: str, difference: float) -> None:
    """Is told each relative difference. Does nothing unless report.py replaces it."""


def close(
    got, want, atol: float = 0.0, rtol: float = 0.0, scale_tol: float = 0.0, what: str = ""
) -> None:
    """Assert |got - want| <= atol + rtol |want| + scale_tol max|want|, NaN equal to NaN, shapes
    equal.
    """
    got = got.detach().cpu().numpy() if isinstance(got, torch.Tensor) else np.asarray(got)
    want = np.asarray(want)
    assert got.shape == want.shape, f"{what}: shape {got.shape}, expected {want.shape}"
    if want.size == 0:
        return
    got, want = got.astype(np.float64), want.astype(np.float64)
    finite = np.isfinite(want)
    assert np.array_equal(got[~finite], want[~finite], equal_nan=True), (
        f"{what}: non-finite values differ"
    )
    top = np.abs(want[finite]).max(initial=0.0)
    error = np.abs(got[finite] - want[finite])
    if top:
        note(what, error.max() / top)
    allowed = atol + rtol * np.abs(want[finite]) + scale_tol * top
    off = ~(error <= allowed)
    if measured:
        with np.errstate(divide="ignore", invalid="ignore"):
            multiples = np.where(error == 0, 0.0, error / allowed)
        measured[-1].append(float(np.nan_to_num(multiples, nan=1e9, posinf=1e9).max(initial=0.0)))
    elif off.any():
        raise Mismatch(
            f"{what}: {off.sum()} of {want.size} values off, worst by {error.max():.3g}"
            f" (largest expected value {top:.3g})"
        )
