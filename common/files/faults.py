"""Collects errors from unusable files, so that a command can continue with the other files."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from ..runtime.errors import caught
from ..runtime.memory import is_exhausted
from .disk import is_full

_LISTED = 5  # faults in a one-line error


@contextmanager
def noting(faults: list[str], name: str = "", remedy: str = "") -> Iterator[None]:
    """Catches an OSError or ValueError in the block, and appends its message to `faults`.

    remedy: if given, out-of-memory errors are caught too, and reported with this advice.
    A full disk always raises.
    """
    try:
        yield
    except Exception as error:
        if remedy and is_exhausted(error):
            reason = f"out of memory: {remedy}"
        elif is_full(error) or not isinstance(error, OSError | ValueError):
            raise
        else:
            reason = caught(error)
        faults.append(f"{name}: {reason}" if name else reason)


def in_one_line(faults: Sequence[str]) -> str:
    """Joins the first five error messages into one line, and prints the rest, one per line."""
    for fault in faults[_LISTED:]:
        print(fault)
    more = f"; and {len(faults) - _LISTED} more, listed above" if len(faults) > _LISTED else ""
    return "; ".join(faults[:_LISTED]) + more
