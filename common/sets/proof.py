"""Verifies the output of `tools/data.py convert`, in the four systems that convert labels.

Some converted samples are read back with the trainer's reader and compared with the source. Code
that drops labels reports that with `note_left_out`, and the dropped fractions are printed with
their reasons.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path

import numpy as np

from ..files.outputs import unstaged
from ..runtime.words import plural

PRECISION = 1e-3  # relative tolerance between a stored value and its source
_SOURCES = 100  # the first sample of each sequence is verified, up to this many verified samples
_MUCH = 1 / 3  # warn if at least this fraction of the labels is dropped

# (reason, fraction of the positions that had a label, fraction of those labels that was dropped)
_notes: ContextVar[list[tuple[str, float, float]] | None] = ContextVar("notes", default=None)


def note_left_out(reason: str, known: np.ndarray, kept: np.ndarray) -> None:
    """Counts the labels that are in the mask `known` but not in the mask `kept` as dropped.

    Does nothing outside `Proof.counting`, so readers that are also used in training can call it.
    reason: the text that follows the percentage in the report.
    """
    notes = _notes.get()
    if notes is not None and known.any():
        count = np.count_nonzero(known)
        notes.append((reason, count / known.size, np.count_nonzero(known & ~kept) / count))


def is_counting() -> bool:
    """Returns whether dropped labels are being counted. If not, callers can skip costly masks."""
    return _notes.get() is not None


def compare(
    what: str,
    found: np.ndarray,
    given: np.ndarray,
    slack: float = 0.0,
    precision: float = PRECISION,
) -> None:
    """Raises ValueError if the values read back (`found`) differ from the source's (`given`).

    slack: the absolute tolerance, added to the relative tolerance `precision`.
    """
    if found.shape != given.shape:
        raise ValueError(f"{what} of shape {given.shape} would be read as {found.shape}")
    if np.array_equal(found, given):  # fast path, which avoids float64 copies of images
        return
    wrong = ~np.isclose(found, given, precision, slack, equal_nan=True)
    if wrong.any():
        example = f"{given[wrong][0]:.6g} becomes {found[wrong][0]:.6g}"
        raise ValueError(
            f"{plural(wrong.sum(), 'value')} of the {what} would be misread: {example}"
        )


class Proof:
    """Verifies one conversion and counts its dropped labels.

    samples: the word for the converted samples in messages, such as "frames".
    """

    def __init__(self, samples: str) -> None:
        self.samples = samples
        self.written = 0
        self.read = 0
        self.has_failed = False
        self.kept = 0.0
        self.left_out: dict[str, float] = defaultdict(float)

    @contextmanager
    def counting(self) -> Iterator[None]:
        """Context manager that collects the dropped labels that `note_left_out` reports.

        Read one sample inside it, and call `count` before leaving it.
        """
        token = _notes.set([])
        try:
            yield
        finally:
            _notes.reset(token)

    def count(self, kept: np.ndarray, weight: float = 1.0) -> None:
        """Adds a sample's kept labels (the mask `kept`) and dropped labels to the totals.

        weight: how much the sample counts if it is fully labelled.
        """
        notes = _notes.get() or []
        labels = notes[0][1] if notes else np.count_nonzero(kept) / max(1, kept.size)
        labels *= weight
        for reason, _, share in notes:
            self.left_out[reason] += labels * share
            labels -= labels * share
        self.kept += labels

    def read_back(
        self, source: object, read: Callable[[], None], files: Iterable[Path], is_first: bool
    ) -> None:
        """Spot-checks a sample that has just been converted. Call this after writing each one.

        If the check fails, deletes the sample's `files` and raises ValueError.
        read: reads the sample as training does and compares it with the source. It is called for
        samples 1, 2, 4, 8 and so on, for the first sample of a sequence (`is_first`), and for every
        sample after a failure.
        """
        self.written += 1
        is_due = self.written.bit_count() == 1 or (is_first and self.read < _SOURCES)
        if not (is_due or self.has_failed):
            return
        try:
            with self.counting():  # keeps the reader's notes out of the sample's counts
                read()
        except ValueError as error:
            self.has_failed = True
            self.written -= 1
            for file in files:
                file.unlink(missing_ok=True)
                with suppress(OSError):  # the folder is not empty
                    file.parent.rmdir()
            fault = f"{source}: training could not use the result: {unstaged(str(error))}"
            raise ValueError(fault) from None
        self.read += 1

    def reasons(self) -> str:
        """Lists the reasons for dropping labels, each with its percentage; "" if there are none."""
        total = self.kept + sum(self.left_out.values())
        shares = sorted(self.left_out.items(), key=lambda entry: -entry[1])
        return "; ".join(f"{_percent(lost / total)} {reason}" for reason, lost in shares if lost)

    def report(self) -> None:
        """Prints how many samples were verified and the fraction of labels that was dropped."""
        if not self.written:  # all samples were up to date
            return
        checked = f"Verified {self.read} of {self.written} converted {self.samples}"
        print(f"{checked}: they match the source to within {PRECISION:.1%}")
        lost = sum(self.left_out.values())
        if lost:
            share = lost / (lost + self.kept)
            warning = "WARNING: " if share >= _MUCH else ""
            print(f"{warning}{_percent(share)} of the labels were dropped ({self.reasons()})")
        elif self.kept:
            print(f"100% of the labels in these {self.samples} were kept")


def _percent(share: float) -> str:
    return f"{share:.1%}" if share >= 0.001 else "under 0.1%"
