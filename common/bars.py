"""Progress bars, which print plain lines to redirected output."""

import io
import os
import sys
from collections.abc import Iterable
from typing import Any

from tqdm import tqdm


_LOG_EVERY = 30.0  # seconds between progress lines if stderr is not a terminal


def is_terminal() -> bool:
    """Whether stderr is a terminal. A replaced `sys.stderr` may lack `isatty`."""
    return hasattr(sys.stderr, "isatty") and sys.stderr.isatty()


def progress_bar(
    items: Iterable[Any] | None, title: str, total: int | None = None, **options: Any
) -> tqdm:
    """Returns a tqdm bar that only rank 0 shows. `options` are passed to tqdm.

    If stderr is a file or a pipe, it prints a plain line every 30 seconds instead.
    """
    options["disable"] = options.get("disable") or os.environ.get("RANK", "0") != "0"
    if is_terminal():
        options.setdefault("leave", None)  # only the outermost stays
        return tqdm(items, title, total, **options)  # pyright: ignore - `items` may be None
    options |= {"file": _Lines(), "position": 0, "leave": False, "smoothing": 0}
    options |= {"delay": _LOG_EVERY, "mininterval": _LOG_EVERY, "miniters": 0}
    bar = tqdm(items, title, total, **options)
    if "bar_format" not in options:
        unit = f" {options['unit']}s" if "unit" in options else ""
        bar.bar_format = "{desc}: {n}" + unit
        if bar.total:
            bar.bar_format = "{desc}: {n} of {total}" + unit + ", {remaining} left"
    return bar


class _Lines(io.TextIOBase):
    """A stream for tqdm that prints each update of a bar on a new line."""

    def write(self, text: str) -> int:
        if text.strip():
            print(text.strip(), file=sys.stderr, flush=True)
        return len(text)
