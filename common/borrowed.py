"""Loading for inference without a float32 copy of the network.

Most of a start is spent in touching new memory. So the large layers first only borrow their weights
from the mapped file, and are copied once, in their final precision and to their final device:

    with borrowing():
        model = load_model(name)
    model = for_inference(model, device, dtype)     # rounds layers, and calls `move` for the rest
"""

import mmap
import os
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import NamedTuple, TypeVar

import torch
from torch import Tensor, nn

# Subclasses are left alone: they may compute in float32, or load their weights in another way
PLAIN_LAYERS = (nn.Linear, nn.Conv2d, nn.Conv3d, nn.ConvTranspose2d)
_IS_ON = ContextVar("is_borrowing", default=False)
M = TypeVar("M", bound=nn.Module)


class Loan(NamedTuple):
    """The file that a tensor lies in, as it was when it was read."""

    path: Path
    version: tuple

    def is_intact(self) -> bool:
        """Reading from a mapped file that has been overwritten could end the process."""
        return _version_of(self.path) == self.version


def _version_of(path: Path) -> tuple:
    try:
        status = os.stat(path)
    except OSError:
        return ()
    return status.st_ino, status.st_size, status.st_mtime_ns


@contextmanager
def borrowing() -> Iterator[None]:
    """A model that is loaded in this block depends on its file until it has been through `move`."""
    before = _IS_ON.set(True)
    try:
        yield
    finally:
        _IS_ON.reset(before)


def is_borrowing() -> bool:
    return _IS_ON.get()


def untouched_zeros(like: Tensor) -> Tensor:
    """Zeros that take neither time nor memory until they are used, unlike PyTorch's."""
    pages = mmap.mmap(-1, like.nbytes, access=mmap.ACCESS_COPY)
    return torch.frombuffer(pages, dtype=like.dtype).view(like.shape)


def lend(weights: dict[str, Tensor], path: Path) -> None:
    """Notes on the tensors that they were read from `path`, if a model may borrow them."""
    if is_borrowing():
        loan = Loan(path.absolute(), _version_of(path))
        for value in weights.values():
            vars(value)["loan"] = loan


def borrow(model: nn.Module, weights: dict[str, Tensor]) -> dict[str, Tensor]:
    """Points the plain layers at the weights that are lent. Returns the others."""
    others = dict(weights)
    for prefix, layer in model.named_modules():
        if type(layer) not in PLAIN_LAYERS:
            continue
        for name, weight in layer.named_parameters(prefix, recurse=False):
            value = weights.get(name)
            if value is not None and "loan" in vars(value) and _can_stand_in(value, weight):
                weight.data = others.pop(name)
                vars(weight)["loan"] = vars(value)["loan"]
    return others


def _can_stand_in(value: Tensor, weight: Tensor) -> bool:
    is_usual = weight.is_cpu and weight.dtype == torch.float32 and value.is_floating_point()
    return is_usual and value.stride() == weight.stride()


def end_loans(model: nn.Module, dtype: torch.dtype, device: torch.device) -> None:
    """Gives the model its own copy of each borrowed weight."""
    for weight in model.parameters():
        if vars(weight).pop("loan", None):
            weight.data = weight.data.to(device, dtype, copy=True)


def move(model: M, device: torch.device) -> M:
    """`model.to(device)`. Afterwards, the model no longer depends on its file."""
    end_loans(model, torch.float32, device)
    return model.to(device)
