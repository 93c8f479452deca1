"""Finds and reseeds the private random generators of a user's data set.

Forked workers would inherit such a generator in the same state, and all draw the same numbers.
"""

import gc
import hashlib
import random
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from heapq import heappop, heappush
from itertools import islice
from types import ModuleType
from typing import Any

import numpy as np
import torch

_VISITED = 100_000  # maximum objects to visit; takes 0.2 to 0.8 s on one core of an AMD EPYC
_MEMBERS = 1000  # maximum members to visit per container; longer containers hold data


def generator_states(module: ModuleType, datasets: Iterable[object]) -> dict[int, str]:
    """Returns {id: state} for the random generators that `datasets` or `module` refer to."""
    return {id(generator): state for generator, state in _generators(module, datasets)}


def reseed_generators(module: ModuleType, datasets: Iterable[object], worker_seed: int) -> None:
    """Reseeds the random generators that `datasets` or `module` refer to, for one data worker.

    The new seed depends on the generator's state and `worker_seed`, so a generator that the user
    has seeded stays reproducible.
    """
    for generator, state in list(_generators(module, datasets)):
        seed = int.from_bytes(hashlib.sha256(f"{worker_seed} {state}".encode()).digest()[:7], "big")
        if isinstance(generator, torch.Generator):
            generator.manual_seed(seed)
        elif isinstance(generator, random.Random):
            random.Random.seed(generator, seed)
        else:
            generator.state = type(generator)(seed).state


def state_restorer(module: ModuleType) -> Callable[[], None]:
    """Returns a function that restores the generators of `module` to their current states."""
    setters = []
    for generator, _ in _generators(module, ()):
        if isinstance(generator, torch.Generator):
            setters.append(partial(generator.set_state, generator.get_state()))
        elif isinstance(generator, random.Random):
            state = random.Random.getstate(generator)
            setters.append(partial(random.Random.setstate, generator, state))
        else:
            setters.append(partial(setattr, generator, "state", generator.state))

    def restore() -> None:
        for setter in setters:
            setter()

    return restore


def _generators(module: ModuleType, datasets: Iterable[object]) -> Iterator[tuple[Any, str]]:
    for value in _reachable(module, datasets):
        kind = type(value)  # `isinstance` would run the code of lazy proxies
        if issubclass(kind, np.random.BitGenerator):
            yield value, str(value.state)  # type: ignore
        elif issubclass(kind, torch.Generator):
            yield value, str(value.get_state().tolist())  # type: ignore
        elif issubclass(kind, random.Random):
            yield value, str(random.Random.getstate(value))  # type: ignore


def _reachable(module: ModuleType, datasets: Iterable[object]) -> Iterator[object]:
    """Yields the objects that are reachable from `datasets` and the globals of `module`.

    Skips other modules, their classes, and the global generators (which are seeded anyway).
    """
    modules = [it for it in list(sys.modules.values()) if issubclass(type(it), ModuleType)]
    namespaces = [object.__getattribute__(it, "__dict__") for it in modules]
    shared = [random.seed.__self__, np.random.rand.__self__, torch.default_generator]  # type: ignore
    seen = {id(it) for it in (*modules, *namespaces, *shared)}
    # Objects with few siblings come first, so that long lists of data cannot hide a generator
    groups = [(1, 0, [*datasets, *vars(module).values()])]
    count = 0
    while groups and count < _VISITED:
        siblings, _, values = heappop(groups)
        for value in values:
            count += 1
            is_foreign = issubclass(type(value), type) and value.__module__ != module.__name__
            if id(value) in seen or is_foreign:
                continue
            seen.add(id(value))
            yield value
            if members := list(_members(value)):
                heappush(groups, (siblings * len(members), count, members))


def _members(value: object) -> Iterable[object]:
    if type(value) is dict:
        return islice(value.values(), _MEMBERS)
    if type(value) in (list, tuple, set):
        return islice(value, _MEMBERS)  # type: ignore
    return gc.get_referents(value)[:_MEMBERS]
