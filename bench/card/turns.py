"""How a part shares the card with the others, and hands in its result.

    with reserved(20):      # waits until 20 GiB are unclaimed; other parts run meanwhile
        ...
    with alone():           # waits until nothing else runs
        ...

The other side of this is processes.py, which sets the environment variables.
"""

import fcntl
import itertools
import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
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


@contextmanager
def reserved(gib: int) -> Iterator[None]:
    """Claims GPU memory by locking a byte for each GiB, so that a crash gives it back.

    One part at a time collects bytes as they become free, or small claims would starve large ones.
    """
    total = int(os.environ["PART_CARD_GIB"])
    gib = 1 if is_small() else min(gib, total)
    with open(scratch().parent / "memory.lock", "w", encoding="utf-8") as file:
        fcntl.lockf(
            file, fcntl.LOCK_EX, 1, total
        )  # the byte after the last is the right to collect
        held = set()
        for byte in itertools.cycle(range(total)):
            with suppress(OSError):  # another part has it
                fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, byte)
                held.add(byte)
            if len(held) == gib:
                break
            if byte == total - 1:
                time.sleep(0.1)
        fcntl.lockf(file, fcntl.LOCK_UN, 1, total)
        yield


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
    (folder() / "result.json").write_text(json.dumps(result, indent=1), encoding="utf-8")
