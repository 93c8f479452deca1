"""Seeds the random choices of a user's data set class.

A "visit" is the reading of one training sample. During a visit, the choices depend on the run's
seed and on how many samples the run has read before. In validation and evaluation, they depend
only on the index into the data set.
"""

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple

from .item import Item


class _Visit(NamedTuple):
    seed: int
    position: int
    attempt: int
    items: list[Item]


_current: ContextVar[_Visit | None] = ContextVar("visit", default=None)  # one per thread


@contextmanager
def visit(seed: int, position: int, attempt: int) -> Iterator[list[Item]]:
    """Context manager for reading one training sample. Yields a list of the items that are read."""
    items: list[Item] = []
    token = _current.set(_Visit(int(seed), int(position), attempt, items))
    try:
        yield items
    finally:
        _current.reset(token)


def repeat(position: int) -> None:
    """Seeds the rest of the current sample as if it were at `position`, to repeat that sample."""
    current = _current.get()
    if current:
        _current.set(current._replace(position=int(position)))


def seed_for(number: int) -> int:
    """The seed of the global generators for the item or frame with this number."""
    current = _current.get()
    if current is None:
        return number
    text = f"{current.seed} {current.position} {current.attempt} {number}"
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:7], "big")


def note(item: Item) -> None:
    current = _current.get()
    if current:
        current.items.append(item)
