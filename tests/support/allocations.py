"""How much memory Python and NumPy allocate in a call."""

import tracemalloc


def peak_of(function) -> tuple[int, object]:
    """Returns (the peak in bytes, the result)."""
    tracemalloc.start()
    try:
        result = function()
        return tracemalloc.get_traced_memory()[1], result
    finally:
        tracemalloc.stop()
