"""Cases that repeat a test with another trainer, version or variant.

`make test` leaves them out, and `make test-rest` runs them, together with the `expensive` tests.
"""

import pytest

repetition = pytest.mark.repetition


def one_of(cases, *kept):
    """Parameters for all cases, of which `make test` runs only the kept ones."""
    return [
        pytest.param(
            *(case if isinstance(case, tuple) else (case,)),
            marks=() if case in kept else repetition,
        )
        for case in cases
    ]


def all_but(cases, *repeated):
    """Parameters for all cases, of which `make test` leaves out the repeated ones."""
    return one_of(cases, *(case for case in cases if case not in repeated))
