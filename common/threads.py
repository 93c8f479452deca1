"""Reading and writing in threads, while the main thread runs the network.

    inputs = in_threads(read, paths)
    results = map(predict, inputs)
    for line in in_threads(write, results):
        print(line)

Decoders, encoders and NumPy release the GIL, so threads are enough.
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
    """Like `map`, but computed by worker threads. Results and exceptions keep their order.

    The caller's thread reads `items`, at most `workers` + 1 ahead. With one worker, the calls run
    in order. Once the generator ends or is closed, no call is still running.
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
    with closing(in_threads(lambda rest: list(islice(rest, 1)), repeat(iter(items)))) as found:
        while one := next(found):
            yield one[0]
