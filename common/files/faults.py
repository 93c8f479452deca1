"""Files that cannot be used, among many that can."""

import errno
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from ..errors import Failure
from ..memory import is_exhausted

_FULL = [os.strerror(code) for code in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)]
_FULL.append(" requested and ")  # numpy.save: "N requested and M written"
_LISTED = 5  # faults in a one-line error


@contextmanager
def noting(faults: list[str], name: str = "", remedy: str = "") -> Iterator[None]:
    """Work on a file that may be damaged: then the list gets the reason, and the others go on.
    remedy: where memory may be short, which then does not end the script either. A full disk does.
    """
    try:
        yield
    except Exception as error:
        reason = str(error)
        if isinstance(error, OSError) and any(words in reason for words in _FULL):
            remedy = "free some space, or choose another folder"
            raise Failure(f"{name or 'a result'} cannot be written: {reason}: {remedy}") from None
        if remedy and is_exhausted(error):
            reason = f"out of memory: {remedy}"
        elif not isinstance(error, OSError | ValueError):
            raise
        faults.append(f"{name}: {reason}" if name else reason)


def in_one_line(faults: Sequence[str]) -> str:
    """The first few faults, for an error message. Any others are printed, one on each line."""
    for fault in faults[_LISTED:]:
        print(fault)
    more = f"; and the {len(faults) - _LISTED} listed above" if len(faults) > _LISTED else ""
    return "; ".join(faults[:_LISTED]) + more
