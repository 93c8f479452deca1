"""common/scope.py: the threads that read and write while a network runs."""

import itertools
import threading
import time

import pytest

from common.scope import ahead, in_threads


@pytest.mark.parametrize("workers", [1, 3])
def test_threads_keep_the_order_and_read_only_a_few_items_ahead(workers):
    read = []

    def slow_at_first(number):
        time.sleep(0.02 * (number % 4 == 0))
        return number**2

    items = (read.append(number) or number for number in range(20))
    for number, result in enumerate(in_threads(slow_at_first, items, workers)):
        assert result == number**2 and len(read) <= number + workers + 2
    assert number == 19


def test_no_call_outlives_a_ctrl_c_at_the_start_of_a_thread(monkeypatch):
    start, calls = threading.Thread.start, []

    def interrupted(thread):
        start(thread)
        time.sleep(0.1)
        raise KeyboardInterrupt

    monkeypatch.setattr(threading.Thread, "start", interrupted)
    with pytest.raises(KeyboardInterrupt):
        list(in_threads(calls.append, [1]))
    assert calls == []  # the pool would not have waited for it


def test_threads_work_while_the_caller_does():
    all_three = threading.Barrier(3, timeout=20)

    def read():
        yield from "ab"
        all_three.wait()
        yield "c"

    def predict(item):
        if item == "b":
            all_three.wait()
        return item

    def write(item):
        if item == "a":
            all_three.wait()
        return item

    # The reader is at c, the caller at b and the writer at a, or the barrier breaks
    assert list(in_threads(write, map(predict, ahead(read())))) == list("abc")


@pytest.mark.parametrize("where", ["function", "items", "ahead"])
def test_an_error_comes_after_the_results_before_it(where):
    inverse = lambda number: 6 // (3 - number)
    results = {
        "function": in_threads(inverse, range(9), 2),
        "items": in_threads(int, map(inverse, range(9)), 2),
        "ahead": ahead(map(inverse, range(9))),
    }[where]
    threads = threading.active_count()
    assert list(itertools.islice(results, 3)) == [2, 3, 6]
    with pytest.raises(ZeroDivisionError):
        next(results)
    assert threading.active_count() == threads
