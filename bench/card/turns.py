"""How a part shares the card with the others, and hands in its result.

    with alone():           # waits until all other parts are paused
        ...

The other side of this is processes.py, which sets the environment variables.
"""

import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

Result = dict[str, Any]


def folder() -> Path:
    """This part's own folder, which is kept."""
    return Path(os.environ["PART_FOLDER"])


def scratch() -> Path:
    """This part's folder for data and runs, which is deleted."""
    return Path(os.environ["PART_SCRATCH"])


def is_small() -> bool:
    return os.environ["PART_IS_SMALL"] == "1"


def clock() -> float:
    """Seconds, on a clock that stands still while this part is paused."""
    file = folder() / "paused"
    return time.monotonic() - (float(file.read_text(encoding="utf-8")) if file.exists() else 0)


@contextmanager
def alone() -> Iterator[None]:
    """Waits for this part's turn. It must hold no GPU memory before the block, nor after it."""
    (folder() / "waiting").touch()
    if not sys.stdin.readline():
        sys.exit("error: bench/gpu.py has ended")
    yield
    (folder() / "done").touch()


def run_part(part: Callable[..., Result]) -> None:
    """Calls `part` with the command line's words. A result with "error" has failed."""
    hand_in(part(*sys.argv[1:]))


def hand_in(result: Result) -> None:
    """Stores a result, also an early one in case the part gets no turn."""
    new = folder() / "result.new"  # the time may be up in the middle of a write
    new.write_text(json.dumps(result, indent=1), encoding="utf-8")
    new.replace(folder() / "result.json")
