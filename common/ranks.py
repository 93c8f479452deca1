"""The rank of this process, and running work on one rank while the others wait.

Scripts use these functions through dist.py. File readers import them from here, so that reading a
file does not import torch.
"""

import os
import sys
from collections.abc import Callable
from contextlib import nullcontext
from types import ModuleType
from typing import Any

from . import watch
from .errors import Failure, reason_of


def _distributed() -> ModuleType | None:
    """Returns torch.distributed if a process group exists, else None. Does not import torch."""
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


def gather(value: Any) -> list[Any]:
    """Returns the plain Python value of every rank, in rank order."""
    values = [value] * world_size()
    distributed = _distributed()
    if distributed and len(values) > 1:
        # Between two steps all ranks are prompt. Elsewhere one may still be at work, and if it
        # hangs, it ends itself
        with nullcontext() if watch.mark["phase"] == "training" else watch.unlimited():
            distributed.all_gather_object(values, value)
    return values


class _NotFound(Failure, FileNotFoundError):
    """Rank 0 missed a file. A caller that catches that there also catches it on the other ranks."""


def first(work: Callable[[], object], on_each_machine: bool = False) -> None:
    """Runs `work` on rank 0, or on one process per machine, without a timeout.

    The other ranks wait, and raise Failure if `work` fails. All ranks must call this in the same
    way.
    """
    with watch.unlimited():
        try:
            if is_first_on_machine() if on_each_machine else rank() == 0:
                work()
        except Exception as error:
            gather((reason_of(error), isinstance(error, FileNotFoundError)))
            raise
        for reason, is_missing in filter(None, gather(None)):
            kind = _NotFound if is_missing else Failure
            raise kind(f"rank {rank()} cannot continue, as another rank has failed: {reason}")
