"""Progress bars that stay out of redirected output, and that keep going during a long item.

A bar is normally drawn when an item ends. One background thread covers the time in between, and
within `heartbeat` also the work that has no bar.
"""

import io
import os
import sys
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from time import monotonic
from typing import Any
from weakref import WeakValueDictionary

from tqdm import tqdm

from . import scope, system, watch

_LOG_EVERY = 30.0  # seconds between two lines of progress, where there is no terminal
_SILENCE = 30.0  # seconds without such a line, after which the thread prints one
_TICK = 1.0  # seconds between two rounds of the thread

_bars: "WeakValueDictionary[int, _Bar]" = WeakValueDictionary()  # in the order of their opening
# When the `heartbeat` began, the time of the last line, the last step seen, the running thread
_state: dict[str, Any] = {"began": None, "line": 0.0, "step": None, "thread": None}
_ticking = threading.Lock()


def is_terminal() -> bool:
    """Whether bars go to a terminal. A program's own `sys.stderr` may lack `isatty`."""
    return hasattr(sys.stderr, "isatty") and sys.stderr.isatty()


def progress_bar(
    items: Iterable[Any] | None, title: str, total: int | None = None, **options: Any
) -> tqdm:
    """A tqdm, with its options, on the first rank. A file or a pipe gets a plain line every 30
    seconds instead.
    """
    options["disable"] = options.get("disable") or not _is_first()
    if is_terminal():
        return _Bar(items, title, total, **{"leave": None} | options)  # only the outermost stays
    options |= {"file": _Lines(), "position": 0, "leave": False, "smoothing": 0}
    options |= {"delay": _LOG_EVERY, "mininterval": _LOG_EVERY, "miniters": 0}
    bar = _Bar(items, title, total, **options)
    if "bar_format" not in options:
        unit = f" {options['unit']}s" if "unit" in options else ""
        bar.bar_format = "{desc}: {n}" + unit
        if bar.total:
            bar.bar_format = "{desc}: {n} of {total}" + unit + ", {remaining} left"
    return bar


def phase(title: str) -> tqdm:
    """A `with` block for work that cannot be counted. The first rank shows how long it takes."""
    # With the cursor at the start of the line, whatever the block prints replaces the text
    text = "{desc}: {elapsed}\r" if is_terminal() else "{desc}"
    return progress_bar(None, title, bar_format=text, delay=5, leave=False)


@contextmanager
def heartbeat() -> Iterator[None]:
    """A whole command: it prints a line whenever it has shown no progress for 30 seconds."""
    _state["began"] = monotonic() if _is_first() else None
    _start_thread()
    try:
        yield
    finally:
        _state["began"] = None


def _is_first() -> bool:
    return os.environ.get("RANK", "0") == "0"


class _Bar(tqdm):
    """A tqdm that the thread knows of."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.began = monotonic()
        self.stream = sys.stderr
        if not self.disable:
            _bars[id(self)] = self
            _start_thread()

    def __iter__(self) -> Iterator[Any]:
        """tqdm's own iterator updates the count only when it draws."""
        with self:
            for item in self.iterable:  # pyright: ignore[reportOptionalIterable]
                yield item
                self.update()


class _Lines(io.TextIOBase):
    """Prints each state of a bar as a line of its own."""

    def write(self, text: str) -> int:
        if text.strip():
            print(text.strip(), file=sys.stderr, flush=True)
            _state["line"] = monotonic()
        return len(text)


def _start_thread() -> None:
    if not _state["thread"]:
        _state["thread"] = scope.start_thread(_keep_ticking)
        scope.on_exit(_state.update, thread=None)


def _keep_ticking(ended: threading.Event) -> None:
    while not ended.wait(_TICK):
        # The stream may be closed or full, and a bar may open meanwhile
        with _ticking, suppress(OSError, ValueError, RuntimeError):
            _tick()


def _tick() -> None:
    bars = [bar for bar in _bars.values() if not bar.disable and bar.stream is sys.stderr]
    if bars and is_terminal():
        _redraw(bars)
    else:
        _break_silence(bars)


def _redraw(bars: list[_Bar]) -> None:
    _state["line"] = monotonic()
    with tqdm.get_lock():  # so that none is drawn after `close` has erased it
        for bar in bars:
            if not bar.disable and monotonic() - bar.began > bar.delay:
                # `close` only erases a bar that was drawn after its delay
                bar.last_print_t = max(bar.last_print_t, bar.start_t + bar.delay)
                bar.refresh()


def _break_silence(bars: list[_Bar]) -> None:
    """Print the state of the open bars, the outermost first, if a line is overdue."""
    now = monotonic()
    if not bars and _state["step"] != watch.mark["step"]:  # a training prints its own lines
        _state.update(line=now, step=watch.mark["step"])
    # Silence counts from the command's start, as many short bars in a row print nothing
    began = _state["began"]
    if began is None and bars:
        began = bars[0].began
    if began is None or now - max(began, _state["line"]) < _SILENCE:
        return
    states = [str(bar).removesuffix(", ? left") for bar in bars] or ["still working"]
    elapsed = tqdm.format_interval(now - began)
    tqdm.write(f"{'; '.join(states)}, {elapsed} elapsed in total", sys.stderr)
    _state["line"] = now
    for bar in bars:  # its own next line is due in 30 seconds
        bar.last_print_t = bar.start_t + now - bar.began


def _forget_parent() -> None:
    _bars.clear()
    _state.update(began=None, thread=None)
    _ticking.release()


if system.CAN_FORK:  # a data worker must not inherit the locks of a half-drawn bar
    os.register_at_fork(
        before=_ticking.acquire, after_in_parent=_ticking.release, after_in_child=_forget_parent
    )
