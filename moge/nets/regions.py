"""Marks the parts of the losses that can be compiled. See moge/training/compiling.py.

A loss cannot be compiled as a whole: its alignment synchronizes with the device, and its random
numbers must match those of an eager run. A region is a function that neither synchronizes nor draws
random numbers. It runs eagerly, except inside `with running(...)`.
"""

import operator
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import update_wrapper
from typing import Any, ParamSpec, TypeVar

import torch

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")
_runner: ContextVar[Callable[..., Any] | None] = ContextVar("runner", default=None)


def region(function: Callable[_Arguments, _Result]) -> Callable[_Arguments, _Result]:
    """Decorator: marks a tensor function as compilable. The function must not modify its inputs."""

    def wrapper(*args: _Arguments.args, **kwargs: _Arguments.kwargs) -> _Result:
        runner = None if torch.compiler.is_compiling() else _runner.get()
        if runner is None:
            return function(*args, **kwargs)
        with running(None):  # a nested region runs as part of the outer one
            return runner(function, *args, **kwargs)

    # torch.compile limits the number of graphs per code object, so give each region its own copy
    wrapper.__code__ = wrapper.__code__.replace(co_name=function.__name__)
    update_wrapper(wrapper, function)
    vars(wrapper)["__prepare_scriptable__"] = lambda: function  # what torch.jit.script compiles
    return wrapper


@contextmanager
def running(runner: Callable[..., Any] | None) -> Iterator[None]:
    """Context manager that runs each `@region` function as `runner(function, *args, **kwargs)`."""
    token = _runner.set(runner)
    try:
        yield
    finally:
        _runner.reset(token)


def specialize(number: int) -> None:
    """Makes the size `number` a constant in the compiled graph instead of a dynamic size.

    An axis of length 1 can then be broadcast, and a sum over x, y, z needs no separate kernel.
    """
    if not torch.jit.is_scripting():  # noqa: SIM102 (TorchScript skips only this form)
        if torch.compiler.is_compiling():
            operator.index(number)
