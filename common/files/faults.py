"""Files that cannot be used, among many that can."""

from collections.abc import Iterator
from contextlib import contextmanager

from ..memory import is_exhausted


@contextmanager
def noting(faults: list[str], name: str = "", remedy: str = "") -> Iterator[None]:
    """Work on a file that may be damaged: then the list gets the reason, and the others go on.
    remedy: where memory may be short, which then does not end the script either.
    """
    try:
        yield
    except Exception as error:
        reason = str(error)
        if remedy and is_exhausted(error):
            reason = f"out of memory: {remedy}"
        elif not isinstance(error, OSError | ValueError):
            raise
        faults.append(f"{name}: {reason}" if name else reason)
