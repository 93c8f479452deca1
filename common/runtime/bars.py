"""Progress bars that stay out of redirected output."""

import io
import sys
from collections.abc import Iterable
from typing import Any

from tqdm import tqdm

_LOG_EVERY = 30.0  # seconds between two lines of progress, where there is no terminal


def progress_bar(
    items: Iterable[Any] | None, title: str, total: int | None = None, **options: Any
) -> tqdm:
    """A tqdm, with its options. A file or a pipe gets a plain line every 30 seconds instead."""
    if sys.stderr.isatty():
        return tqdm(items, title, total, **options)
    options |= {"file": _Lines(), "position": 0, "leave": False, "smoothing": 0}
    options |= {"delay": _LOG_EVERY, "mininterval": _LOG_EVERY, "miniters": 0}
    bar = tqdm(items, title, total, **options)
    unit = f" {options['unit']}s" if "unit" in options else ""
    bar.bar_format = "{desc}: {n}" + unit
    if bar.total:
        bar.bar_format = "{desc}: {n} of {total}" + unit + ", {remaining} left"
    return bar


class _Lines(io.TextIOBase):
    """Prints each state of a bar as a line of its own."""

    def write(self, text: str) -> int:
        if text.strip():
            print(text.strip(), file=sys.stderr, flush=True)
        return len(text)
