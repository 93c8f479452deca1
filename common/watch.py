"""Ends a process that makes no progress, and prints where it is.

Work marks its progress with `at`. Before the first mark, and in `unlimited`, there is no time
limit. Each rank watches only itself: one that hangs ends, and that ends the job. Time in a
debugger, or while the process is suspended, does not count.
"""

import faulthandler
import os
import re
import signal
import socket
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

_PROMPTS = ("interaction", "do_wait_suspend")  # where pdb and ipdb, or VS Code and PyCharm, wait
_DEBUGGERS = re.compile("pdb|pudb|pydevd|debugger")  # in the paths of the files of those functions
mark: dict[str, Any] = {"step": 0, "phase": "start", "idle": None}  # idle seconds; None: no limit


def at(step: int, phase: str) -> None:
    """Marks progress."""
    mark.update(step=step, phase=phase, idle=0)


def progress() -> None:
    """Marks progress within the current work, if that has a time limit."""
    if mark["idle"] is not None:
        mark["idle"] = 0


def note(phase: str) -> None:
    """Describes the current work, without starting a time limit."""
    mark.update(phase=phase)


def where() -> str:
    """This process and its last mark."""
    process = f"rank {os.environ.get('RANK', 0)} (host {socket.gethostname()}, pid {os.getpid()})"
    return f"{process} at step {mark['step']} in phase '{mark['phase']}'"


@contextmanager
def unlimited() -> Iterator[None]:
    """A block without a time limit, until it sets a mark of its own."""
    before = dict(mark)
    mark["idle"] = None
    yield
    mark.update(before)  # not after an error, whose message says where it arose


def retries(seconds: float) -> Iterator[None]:
    """A loop of attempts for so long, with growing pauses that do not count as idle."""
    deadline = time.monotonic() + seconds
    pause = 0.1
    yield
    while (left := deadline - time.monotonic()) > 0:
        with unlimited():
            time.sleep(min(pause, left))
        pause = min(2 * pause, 3)
        yield


@contextmanager
def watchdog(timeout: float | None) -> Iterator[None]:
    """A block that exits after `timeout` seconds without a mark; 0 or None: never."""
    ended = threading.Event()
    thread = threading.Thread(target=_watch, args=(timeout, os.getppid(), ended), daemon=True)
    mark.update(step=0, phase="start", idle=None)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def _watch(timeout: float | None, launcher: int, ended: threading.Event) -> None:
    while not ended.wait(1):
        if "TORCHELASTIC_RUN_ID" in os.environ and os.getppid() != launcher:  # torchrun was killed
            launcher = os.getppid()
            os.kill(os.getpid(), signal.SIGTERM)
        idle = mark["idle"]
        if idle is None or not timeout:
            continue
        # As seldom as possible: to read the frames of a thread in torch.compile can crash Python
        if idle > timeout / 2 and _is_excused():
            mark["idle"] = 0
            continue
        mark["idle"] = idle + 1
        if idle > timeout:
            with suppress(OSError):  # the terminal may be closed
                print(f"error: {where()}: no progress for {idle} s", file=sys.stderr, flush=True)
                faulthandler.dump_traceback()
            os._exit(1)


def _is_excused() -> bool:
    """Whether a thread waits at a debugger's prompt, or is in torch.compile's compiler."""
    for stack in map(traceback.walk_stack, sys._current_frames().values()):
        for frame, _ in stack:
            code = frame.f_code
            if code.co_name in _PROMPTS and _DEBUGGERS.search(code.co_filename):
                return True
            if code.co_filename.endswith(("convert_frame.py", "compile_fx.py")):
                return True
    return False
