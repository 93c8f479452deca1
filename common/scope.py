"""Tracks the process-wide changes that a command makes, and undoes them when it ends.

A command is a script's main(), which may run in a notebook or in another program. Code that starts
a thread, installs a signal handler or changes a setting registers its cleanup with `on_exit`.
Outside a command nothing is undone, so a program that calls such code directly keeps the changes.

However main() ends, it stops its threads, frees the network and the workspace's lock, and restores
the signal handlers and PyTorch's global settings and random state. After an exception, the
traceback keeps the network for `%debug`.
"""

import os
import signal
import threading
import traceback
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from contextvars import ContextVar, copy_context
from dataclasses import dataclass, field
from itertools import islice, repeat
from threading import Event
from typing import Any, TypeVar


@dataclass
class Command:
    main: Callable[..., Any]
    owns_process: bool = False  # it was started as a script, and the process ends with it
    is_training: bool = False
    token: object = field(default_factory=object)  # a cache key that holds no references
    # The thread that runs the command. A data loader's threads see the same `Command`
    thread: int = field(default_factory=threading.get_ident)
    undo: ExitStack = field(default_factory=ExitStack)


_current: ContextVar[Command | None] = ContextVar("command", default=None)


def current() -> Command | None:
    """Returns the command (a script's main()) that this thread runs; the innermost if nested."""
    return _current.get()


def training() -> Command | None:
    """Returns the current command if it is a training run, otherwise None."""
    command = current()
    return command if command and command.is_training else None


@contextmanager
def running(command: Command) -> Iterator[None]:
    """Makes `command` the current one within the `with` block.

    However the block ends, the `on_exit` callbacks then run in reverse order.
    """
    with command.undo:
        command.undo.callback(_current.reset, _current.set(command))
        try:
            yield
        except (KeyboardInterrupt, SystemExit) as end:
            if not command.owns_process and "TRACEBACK" not in os.environ:
                _drop_frames(end)
            raise


def _drop_frames(error: BaseException | None) -> None:
    """Clears the traceback frames of an interrupt or exit, to free memory.

    A notebook keeps the last traceback, whose variables and closures would keep the network in
    memory. This is not called for other exceptions, whose frames a debugger may need.
    """
    while error:
        entry = error.__traceback__
        traceback.clear_frames(entry)
        while entry:
            following = entry.tb_next
            entry.tb_next = None
            entry = following
        error = error.__context__


def on_exit(undo: Callable[..., Any], *arguments: Any, **options: Any) -> None:
    """Call `undo` when the command ends."""
    if command := current():
        command.undo.callback(undo, *arguments, **options)


def set_attribute(owner: object, name: str, value: object) -> None:
    """Like `setattr`, but restores the old value when the command ends."""
    on_exit(setattr, owner, name, getattr(owner, name))
    setattr(owner, name, value)


def set_variable(name: str, value: str) -> None:
    """Set an environment variable until the command ends, unless the user has set it."""
    if name not in os.environ:
        os.environ[name] = value
        on_exit(os.environ.pop, name, None)


def unset_variable(name: str) -> None:
    """Remove an environment variable until the command ends."""
    if name in os.environ:
        on_exit(os.environ.update, {name: os.environ.pop(name)})


def set_handler(number: int, handler: Any) -> None:
    """Handle a signal until the command ends. Python allows that only in the main thread."""
    if is_main_thread():
        before = signal.signal(number, handler)  # None for a handler that is not Python's
        on_exit(signal.signal, number, signal.SIG_DFL if before is None else before)


def is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


# ------------------------------------------------------------------------------ threads
# Reading and writing while the main thread runs the network:
#
#     inputs = in_threads(read, paths)
#     results = map(predict, inputs)
#     for line in in_threads(write, results):
#         print(line)
#
# Decoders, encoders and NumPy release the GIL, so threads are enough.

T = TypeVar("T")
R = TypeVar("R")


def in_threads(
    function: Callable[[T], R], items: Iterable[T], workers: int = 1
) -> Generator[R, None, None]:
    """Like `map`, but computed by worker threads. Results and exceptions keep their order.

    The caller's thread reads `items`, at most `workers` + 1 ahead. With one worker, the calls run
    in order. Once the generator ends or is closed, no call is still running.
    """
    pool = ThreadPoolExecutor(workers)
    on_exit(pool.shutdown, cancel_futures=True)  # a traceback may keep this generator open
    waiting: deque[Future[R]] = deque()
    items = iter(items)
    try:
        _start_workers(pool, workers)
        while True:
            try:
                waiting.append(pool.submit(function, next(items)))
            except StopIteration:
                break
            except Exception as error:  # raise it only after yielding the earlier results
                waiting.append(Future())
                waiting[-1].set_exception(error)
                break
            if len(waiting) > workers + 1:
                yield waiting.popleft().result()
        while waiting:
            yield waiting.popleft().result()
    finally:
        pool.shutdown(cancel_futures=True)


def _start_workers(pool: ThreadPoolExecutor, count: int) -> None:
    """Starts the pool's threads before they get real work.

    The pool loses track of a thread if Ctrl-C arrives while that thread is starting.
    """
    started = Event()
    try:
        for _ in range(count):
            pool.submit(started.wait)
    finally:
        started.set()


def ahead(items: Iterable[T]) -> Generator[T, None, None]:
    """Yields `items`, such as the frames of a video, prefetched by a worker thread."""
    context = copy_context()  # so that the worker belongs to the caller's command
    take = lambda rest: context.run(list, islice(rest, 1))
    with closing(in_threads(take, repeat(iter(items)))) as found:
        while one := next(found):
            yield one[0]
