"""Ends a run that stands still, and says where every rank was: one of them is the cause.

The training marks its progress with `at`. Work before the first mark has no time limit. Each
process publishes its progress in the process group's store, and a run stands still only when no
rank has made any for `timeout` seconds. So a rank waits for as long as another one works. Time in
a debugger, or while the process is suspended, does not count.
"""

import atexit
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
from typing import TextIO

from . import scope

_COMPILING = 3600  # seconds that torch.compile may take for one graph, beyond the time-out
_CONNECTING = 15  # seconds more in `waiting`: the first collectives open connections
_REPORT_EVERY = 60  # seconds between two lines about the rank that this one waits for
_PROMPTS = ("interaction", "do_wait_suspend")  # where pdb and ipdb, or VS Code and PyCharm, wait
_DEBUGGERS = re.compile("pdb|pudb|pydevd|debugger")  # in the paths of the files of those functions
mark = {"step": -1, "phase": "start", "time": None}  # the last one; time None: not watched
ranks = {"store": None, "number": 0, "world": 1}
_progress = {"time": 0.0}  # when any rank was last seen to make some
_in_store = threading.Lock()


def at(step: int, phase: str) -> None:
    """Mark progress."""
    mark.update(step=step, phase=phase, time=time.monotonic())


def after_step(step: int) -> None:
    """Mark a training step. Outside a command it starts no time limit, as nothing would end it."""
    if scope.current() or mark["time"] is not None:
        at(step, "train step")


def note(phase: str) -> None:
    """Describe work that has no time limit, for the ranks that wait for it."""
    if mark["time"] is None:
        mark.update(phase=phase)


@contextmanager
def unlimited() -> Iterator[None]:
    """A block of work that has no time limit, even after a mark."""
    before = dict(mark)
    mark.update(time=None)
    try:
        yield
    finally:
        mark.update(before, time=before["time"] and time.monotonic())


@contextmanager
def waiting() -> Iterator[None]:
    """A block that waits for other ranks. It is no progress, even before the first mark."""
    if mark["time"] is not None:
        yield
        return
    mark.update(time=time.monotonic() + _CONNECTING)
    try:
        yield
    finally:
        mark.update(time=None)


def retries(seconds: float) -> Iterator[None]:
    """A loop of attempts for so long, with growing pauses that do not count towards `timeout`."""
    deadline = time.monotonic() + seconds
    pause = 0.1
    yield
    while (left := deadline - time.monotonic()) > 0:
        with unlimited():
            time.sleep(min(pause, left))
        pause = min(2 * pause, 3)
        yield


def allow_compiling() -> None:
    """From now on, the time that torch.compile takes does not count as standing still."""
    from torch._dynamo import callback_handler  # takes a second to import

    if _begin_compiling not in callback_handler.start_callbacks:
        callback_handler.register_start_callback(_begin_compiling)
        callback_handler.register_end_callback(_end_compiling)
        scope.on_exit(_remove_callbacks, callback_handler)


def _remove_callbacks(handler) -> None:
    with suppress(ValueError):  # torch._dynamo.reset has removed them
        handler.remove_start_callback(_begin_compiling)
        handler.remove_end_callback(_end_compiling)


def _begin_compiling(*_) -> None:
    if mark["time"] is not None:
        phase = mark["phase"].removesuffix(", compiling")
        mark.update(phase=f"{phase}, compiling", time=time.monotonic() + _COMPILING)


def _end_compiling(*_) -> None:
    if mark["time"] is not None:
        at(mark["step"], mark["phase"].removesuffix(", compiling"))


def start(timeout: float) -> None:
    """Watch this process until the command ends: without a mark for `timeout` seconds it exits."""
    scope.on_exit(mark.update, step=-1, phase="start", time=None)
    scope.start_thread(watch, timeout)
    atexit.unregister(stop)
    atexit.register(stop)  # a thread inside the store would abort the end of the interpreter


def share(store, number: int, world: int, timeout: float) -> None:
    """From now on, exchange progress with the other ranks through the process group's store."""
    ranks.update(store=store, number=number, world=world)
    scope.start_thread(_exchange, timeout)


def stop() -> None:
    mark.update(time=None)
    ranks.update(store=None)
    if _in_store.acquire(timeout=1):  # let the last request finish
        _in_store.release()


def where() -> str:
    """This process and its last mark."""
    process = f"rank {ranks['number']} (host {socket.gethostname()}, pid {os.getpid()})"
    return f"{process} at step {mark['step']} in phase '{mark['phase']}'"


def watch(timeout: float, ended: threading.Event | None = None) -> None:
    """The thread: end this process when no rank makes progress."""
    launcher = os.getppid()
    ended = ended or threading.Event()
    pause = min(5.0, timeout / 10)
    still = 0.0  # grows by one pause a round, however long the process was suspended in it
    while not ended.wait(pause):
        if "TORCHELASTIC_RUN_ID" in os.environ and os.getppid() != launcher:
            launcher = os.getppid()
            ranks.update(store=None)  # it was in the launcher
            _say("torchrun has exited: saving a checkpoint and stopping", sys.stdout)
            os.kill(os.getpid(), signal.SIGTERM)
        still = min(still + pause, _idle(), time.monotonic() - _progress["time"])
        if still >= pause and _is_in_debugger():
            still = 0.0
        if still > timeout:
            end(_idle())


def _is_in_debugger() -> bool:
    stacks = map(traceback.walk_stack, sys._current_frames().values())
    codes = [frame.f_code for stack in stacks for frame, _ in stack]
    return any(it.co_name in _PROMPTS and _DEBUGGERS.search(it.co_filename) for it in codes)


def _idle() -> float:
    """Seconds since this process's last mark; 0 for work without a limit."""
    marked = mark["time"]
    return 0.0 if marked is None else max(0.0, time.monotonic() - marked)


def _exchange(timeout: float, ended: threading.Event) -> None:
    """The second thread: ranks that make progress raise a counter, which all of them read. The
    store may hang or be gone with rank 0, and then `watch` must still end this process.
    """
    pause = min(5.0, timeout / 10)
    count = 0
    looked = reported = time.monotonic()
    with suppress(RuntimeError):
        while not ended.wait(pause):
            with _in_store:
                store = ranks.get("store")
                if store is None:
                    return
                now = time.monotonic()
                is_working = _idle() < now - looked
                looked = now
                place = f"{time.time()} {where()}, no progress for {_idle():.0f} s"
                store.set(f"place/{ranks['number']}", place)
                if is_working:
                    store.set("working", where())
                    reported = now
                before, count = count, store.add("progress", int(is_working))
                if count == before:
                    continue
                _progress.update(time=now)
                if now - reported > _REPORT_EVERY and os.environ.get("LOCAL_RANK", "0") == "0":
                    reported = now
                    other = store.get("working").decode()
                    _say(f"rank {ranks['number']} is waiting for {other}", sys.stdout)


def end(idle: float) -> None:
    """Print where this process and all others are, and exit."""
    faulthandler.dump_traceback_later(10, exit=True)  # should the store not answer
    _say(f"TimeoutError: {where()}: no progress for {idle:.0f} s", sys.stderr)
    faulthandler.dump_traceback()
    store = ranks["store"]
    if store is not None:
        for number in range(ranks["world"]):
            key = f"place/{number}"
            line = f"rank {number} has not responded"
            if store.check([key]):
                seen, text = store.get(key).decode().split(" ", 1)
                line = f"seen {time.time() - float(seen):.0f} s ago: {text}"
            _say(f"  {line}", sys.stderr)
    os._exit(1)


def _say(line: str, stream: TextIO) -> None:
    """A closed terminal or a full disk must not end the threads of this file."""
    with suppress(OSError):
        print(line, file=stream, flush=True)
