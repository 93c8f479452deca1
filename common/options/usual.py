"""Warns if an official trainer's option is ignored because only another value is supported."""

from collections.abc import Iterator, Mapping
from typing import Any

Usual = Mapping[str, tuple[Any, str]]  # {official name: (the supported value, advice for the user)}


def warnings_of(ignored: Mapping[str, Any], usual: Usual) -> Iterator[str]:
    """Yields a warning for each unsupported value in `ignored`, a dict {dotted name: value}."""
    for name, value in ignored.items():
        expected, remedy = usual.get(name, (value, ""))
        if value != expected:
            yield f"WARNING: {name}: {value} has no effect: {remedy}"
