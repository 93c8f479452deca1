"""Options of the official trainers that are ignored here. That is right only at one value."""

from collections.abc import Iterator, Mapping
from typing import Any

Usual = Mapping[str, tuple[Any, str]]  # {official name: (the value that holds here, what to do)}


def warnings_of(ignored: Mapping[str, Any], usual: Usual) -> Iterator[str]:
    """A line for each ignored option, by its dotted name, that has another value."""
    for name, value in ignored.items():
        expected, remedy = usual.get(name, (value, ""))
        if value != expected:
            yield f"WARNING: {name}: {value} has no effect: {remedy}"
