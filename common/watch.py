"""Ends a run that stands still, and says where every rank was: one of them is the cause.

The training marks its progress with `at`. Each process publishes its last mark in the process
group's store.
"""

import atexit
import faulthandler
import os
import signal
import socket
import sys
import threading
import time

_COMPILING = 3600  # seconds that torch.compile may take for one graph, beyond the time-out
mark = {"step": -1, "phase": "start", "time": None}  # the last one; time None: not watched
ranks = {"store": None, "number": 0, "world": 1}


def at(step: int, phase: str) -> None:
    """Mark progress."""
    mark.update(step=step, phase=phase, time=time.monotonic())


def allow_compiling() -> None:
    """From now on, the time that torch.compile takes does not count as standing still."""
    from torch._dynamo import callback_handler  # takes a second to import

    if _begin_compiling not in callback_handler.start_callbacks:
        callback_handler.register_start_callback(_begin_compiling)
        callback_handler.register_end_callback(_end_compiling)


def _begin_compiling(*_) -> None:
    if mark["time"] is not None:
        phase = mark["phase"].removesuffix(", compiling")
        mark.update(phase=f"{phase}, compiling", time=time.monotonic() + _COMPILING)


def _end_compiling(*_) -> None:
    if mark["time"] is not None:
        at(mark["step"], mark["phase"].removesuffix(", compiling"))


def start(timeout: float) -> None:
    """Watch this process from now on: without a new mark for `timeout` seconds it ends."""
    threading.Thread(target=watch, args=(timeout,), daemon=True).start()
    atexit.register(stop)  # a thread inside the store would abort the end of the interpreter


def stop() -> None:
    mark.update(time=None)
    ranks.update(store=None)


def where() -> str:
    """This process and its last mark."""
    process = f"rank {ranks['number']} (host {socket.gethostname()}, pid {os.getpid()})"
    return f"{process} at step {mark['step']} in phase '{mark['phase']}'"


def watch(timeout: float) -> None:
    """The thread: publish this process's place, and end it when it stands still."""
    launcher = os.getppid()
    while True:
        time.sleep(min(5.0, timeout / 10))
        if "TORCHELASTIC_RUN_ID" in os.environ and os.getppid() != launcher:
            launcher = os.getppid()
            ranks.update(store=None)  # it was in the launcher
            print("torchrun is gone: this run saves a checkpoint and ends", flush=True)
            os.kill(os.getpid(), signal.SIGTERM)
        idle = 0.0
        if mark["time"] is not None:
            idle = time.monotonic() - mark["time"]
        if idle > timeout:
            end(idle)
        store = ranks["store"]
        if store is not None:
            place = f"{time.time()} {where()}, no progress for {max(idle, 0):.0f} s"
            store.set(f"place/{ranks['number']}", place)


def end(idle: float) -> None:
    """Print where this process and all others are, and exit."""
    faulthandler.dump_traceback_later(10, exit=True)  # should the store not answer
    print(f"TimeoutError: {where()}: no progress for {idle:.0f} s", file=sys.stderr, flush=True)
    faulthandler.dump_traceback()
    store = ranks["store"]
    if store is not None:
        for number in range(ranks["world"]):
            key = f"place/{number}"
            line = f"rank {number} has not reported"
            if store.check([key]):
                seen, text = store.get(key).decode().split(" ", 1)
                line = f"seen {time.time() - float(seen):.0f} s ago: {text}"
            print(f"  {line}", file=sys.stderr, flush=True)
    os._exit(1)
