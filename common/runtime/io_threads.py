"""Reading and writing in threads, while the main thread runs the network.

    inputs = in_threads(read, paths)
    results = map(predict, inputs)
    for line in in_threads(write, results):
        print(line)

Decoders, encoders and NumPy release the interpreter's lock, so threads are enough.
"""

from collections import deque
from collections.abc import Callable, Generator, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from itertools import islice, repeat
from threading import Event
from typing import TypeVar

from . import scope

T = TypeVar("T")
R = TypeVar("R")


def in_threads(
    function: Callable[[T], R], items: Iterable[T], workers: int = 1
) -> Generator[R, None, None]:
    """`map`, with the same results and errors in the same order, computed by worker threads.

    `items` is read by the caller's thread, at most `workers` + 1 ahead. A single worker calls the
    function in order. When the generator ends or is closed, no call is running any more.
    """
    pool = ThreadPoolExecutor(workers)
    scope.on_exit(pool.shutdown, cancel_futures=True)  # a traceback may keep this generator open
    waiting: deque[Future[R]] = deque()
    items = iter(items)
    try:
        _start_workers(pool, workers)
        while True:
            try:
                waiting.append(pool.submit(function, next(items)))
            except StopIteration:
                break
            except Exception as error:  # is raised after the results before it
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
    """Start them without work: the pool loses track of a thread if Ctrl-C comes while it starts."""
    started = Event()
    try:
        for _ in range(count):
            pool.submit(started.wait)
    finally:
        started.set()


def ahead(items: Iterable[T]) -> Generator[T, None, None]:
    """The items of an iterable, such as the frames of a video, read ahead by a worker thread."""
    with closing(in_threads(lambda rest: list(islice(rest, 1)), repeat(iter(items)))) as found:
        while one := next(found):
            yield one[0]
