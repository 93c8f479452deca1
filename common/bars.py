"""Progress bars that print plain lines to redirected output, and keep updating during slow items.

A bar is normally redrawn after each item. One background thread updates it in between. Inside
`heartbeat`, that thread also reports on work that has no bar.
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

_LOG_EVERY = 30.0  # seconds between progress lines if stderr is not a terminal
_SILENCE = 30.0  # seconds without a progress line before the background thread prints one
_TICK = 1.0  # seconds between updates by the background thread

_bars: "WeakValueDictionary[int, _Bar]" = WeakValueDictionary()  # oldest first
# Start time of `heartbeat`, time of the last line, last training step seen, background thread
_state: dict[str, Any] = {"began": None, "line": 0.0, "step": None, "thread": None}
_ticking = threading.Lock()


def is_terminal() -> bool:
    """Whether stderr is a terminal. A replaced `sys.stderr` may lack `isatty`."""
    return hasattr(sys.stderr, "isatty") and sys.stderr.isatty()


def progress_bar(
    items: Iterable[Any] | None, title: str, total: int | None = None, **options: Any
) -> tqdm:
    """Returns a tqdm bar that only rank 0 shows. `options` are passed to tqdm.

    If stderr is a file or a pipe, it prints a plain line every 30 seconds instead.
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
    """Context manager for work without countable items. Rank 0 shows `title` and the time taken."""
    # With the cursor at the start of the line, whatever the block prints replaces the text
    text = "{desc}: {elapsed}\r" if is_terminal() else "{desc}"
    return progress_bar(None, title, bar_format=text, delay=5, leave=False)


@contextmanager
def heartbeat() -> Iterator[None]:
    """Wraps a whole command, and prints a line whenever no progress was shown for 30 seconds."""
    _state["began"] = monotonic() if _is_first() else None
    _start_thread()
    try:
        yield
    finally:
        _state["began"] = None


def _is_first() -> bool:
    return os.environ.get("RANK", "0") == "0"


class _Bar(tqdm):
    """A tqdm bar that is registered with the background thread."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.began = monotonic()
        self.stream = sys.stderr
        if not self.disable:
            _bars[id(self)] = self
            _start_thread()

    def __iter__(self) -> Iterator[Any]:
        """Updates the count after every item. tqdm's own iterator only does so when it redraws."""
        with self:
            for item in self.iterable:  # pyright: ignore[reportOptionalIterable]
                yield item
                self.update()


class _Lines(io.TextIOBase):
    """A stream for tqdm that prints each update of a bar on a new line."""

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
    with tqdm.get_lock():  # so that no bar is redrawn after `close` has erased it
        for bar in bars:
            if not bar.disable and monotonic() - bar.began > bar.delay:
                # `close` only erases a bar that was drawn after its delay
                bar.last_print_t = max(bar.last_print_t, bar.start_t + bar.delay)
                bar.refresh()


def _break_silence(bars: list[_Bar]) -> None:
    """Prints the open bars on one line, outermost first, if no progress was shown for 30 s."""
    now = monotonic()
    if not bars and _state["step"] != watch.mark["step"]:  # training logs its own progress
        _state.update(line=now, step=watch.mark["step"])
    # Measure from the start of the command, because many short bars in a row print nothing
    began = _state["began"]
    if began is None and bars:
        began = bars[0].began
    if began is None or now - max(began, _state["line"]) < _SILENCE:
        return
    states = [str(bar).removesuffix(", ? left") for bar in bars] or ["still working"]
    elapsed = tqdm.format_interval(now - began)
    tqdm.write(f"{'; '.join(states)}, {elapsed} elapsed in total", sys.stderr)
    _state["line"] = now
    for bar in bars:  # postpone each bar's own next line by 30 seconds
        bar.last_print_t = bar.start_t + now - bar.began


def _forget_parent() -> None:
    _bars.clear()
    _state.update(began=None, thread=None)
    _ticking.release()


if system.CAN_FORK:  # a data worker must not inherit the locks of a half-drawn bar
    os.register_at_fork(
        before=_ticking.acquire, after_in_parent=_ticking.release, after_in_child=_forget_parent
    )
