"""How `tools/data.py convert` proves its output, in the four folders that convert labels.

Some results are read back with the trainer's reader, and compared with the source. Code that drops
labels on the way says so with `note_left_out`, and the shares are printed with their reasons.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path

import numpy as np

from ..files.outputs import unstaged
from ..runtime.words import plural

PRECISION = 1e-3  # of each stored value, relative to the source's
_SOURCES = 100  # so many sequences have their first sample read back
_MUCH = 1 / 3  # the share of the labels whose loss is a warning

# (reason, the share of the places that had a label, the share of those labels that was dropped)
_notes: ContextVar[list[tuple[str, float, float]] | None] = ContextVar("notes", default=None)


def note_left_out(reason: str, known: np.ndarray, kept: np.ndarray) -> None:
    """Count the labels of a mask `known` that are outside the mask `kept`. It does nothing outside
    of `Proof.counting`, so readers that training uses too can call it. reason: follows "12%".
    """
    notes = _notes.get()
    if notes is not None and known.any():
        count = np.count_nonzero(known)
        notes.append((reason, count / known.size, np.count_nonzero(known & ~kept) / count))


def is_counting() -> bool:
    """For masks that would take long to compute."""
    return _notes.get() is not None


def compare(
    what: str,
    found: np.ndarray,
    given: np.ndarray,
    slack: float = 0.0,
    precision: float = PRECISION,
) -> None:
    """ValueError if what was read back is not what the source has. slack: an absolute error that is
    allowed, besides the relative `precision`.
    """
    if found.shape != given.shape:
        raise ValueError(f"{what} of shape {given.shape} would be read as {found.shape}")
    if np.array_equal(found, given):  # saves float64 copies of images
        return
    wrong = ~np.isclose(found, given, precision, slack, equal_nan=True)
    if wrong.any():
        example = f"{given[wrong][0]:.6g} becomes {found[wrong][0]:.6g}"
        raise ValueError(
            f"{plural(wrong.sum(), 'value')} of the {what} would be misread: {example}"
        )


class Proof:
    """The evidence of one conversion. samples: what it writes, such as "frames"."""

    def __init__(self, samples: str) -> None:
        self.samples = samples
        self.written = 0
        self.read = 0
        self.has_failed = False
        self.kept = 0.0
        self.left_out: dict[str, float] = defaultdict(float)

    @contextmanager
    def counting(self) -> Iterator[None]:
        """Around the reading of a sample, and its `count`."""
        token = _notes.set([])
        try:
            yield
        finally:
            _notes.reset(token)

    def count(self, kept: np.ndarray, weight: float = 1.0) -> None:
        """Add a sample's labels, the mask `kept`, and those that were dropped on the way. weight:
        what it counts if it is labelled everywhere.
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
        """Call after writing each sample. ValueError, and its files are removed, if it is wrong.

        read: reads it as training does, and compares it. That is done for the samples number 1, 2,
        4, 8 and so on, and where `is_first` of a sequence; after a failure, for all.
        """
        self.written += 1
        is_due = self.written.bit_count() == 1 or (is_first and self.read < _SOURCES)
        if not (is_due or self.has_failed):
            return
        try:
            with self.counting():  # what the reader notes is not the sample's
                read()
        except ValueError as error:
            self.has_failed = True
            self.written -= 1
            for file in files:
                file.unlink(missing_ok=True)
                with suppress(OSError):  # it has other files
                    file.parent.rmdir()
            fault = f"{source}: training could not use the result: {unstaged(str(error))}"
            raise ValueError(fault) from None
        self.read += 1

    def reasons(self) -> str:
        """Why labels were left out, each reason with its share; "" if none were."""
        total = self.kept + sum(self.left_out.values())
        shares = sorted(self.left_out.items(), key=lambda entry: -entry[1])
        return "; ".join(f"{_percent(lost / total)} {reason}" for reason, lost in shares if lost)

    def report(self) -> None:
        """Print what was read back, and the share of the labels that is left out."""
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
