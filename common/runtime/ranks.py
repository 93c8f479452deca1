"""This process's rank, and work that one rank does for all. Scripts use them through dist.py; the
file readers import them here, so that reading a file does not import torch.
"""

import itertools
import os
import socket
import sys
import time
from collections.abc import Callable
from types import ModuleType

from . import watch
from .errors import Failure, reason_of

CALLS = itertools.count()  # of `first`, the same on all ranks


def _distributed() -> ModuleType | None:
    """torch.distributed if it has a process group, which it cannot before it is imported."""
    module = sys.modules.get("torch.distributed")
    return module if module and module.is_initialized() else None


def rank() -> int:
    distributed = _distributed()
    return distributed.get_rank() if distributed else 0


def world_size() -> int:
    distributed = _distributed()
    return distributed.get_world_size() if distributed else 1


def is_first_on_machine() -> bool:
    return int(os.environ.get("LOCAL_RANK", 0)) == 0


def first(work: Callable[[], object], on_each_machine: bool = False) -> None:
    """Rank 0, or one process of each machine, does some work without a time limit; the others wait
    for it, and fail with it. All ranks must call this alike.
    """
    if world_size() == 1:
        with watch.unlimited():
            work()
        return
    store = watch.ranks["store"]
    key = f"first/{next(CALLS)}/{socket.gethostname() if on_each_machine else 'all'}"
    if is_first_on_machine() if on_each_machine else rank() == 0:
        fault = ""
        try:
            with watch.unlimited():
                work()
        except Exception as error:
            fault = reason_of(error)
            raise
        finally:
            store.set(key, fault)
        return
    with watch.waiting():
        while not store.check([key]):
            time.sleep(0.05)
    fault = store.get(key).decode()
    if fault:
        lost = f"rank {rank()} cannot continue without rank 0"
        raise Failure(f"{lost}, which failed: {fault}")
