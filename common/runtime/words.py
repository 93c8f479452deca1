"""Counts in messages."""


def plural(count: float, noun: str, many: str = "") -> str:
    """A count with its noun: "1 pair", "2 pairs". many: the plural, if it is irregular."""
    return f"{count} {noun if count == 1 else many or noun + 's'}"
