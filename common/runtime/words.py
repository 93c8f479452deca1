"""Counts and articles in messages."""


def plural(count: float, noun: str, many: str = "") -> str:
    """A count with its noun: "1 pair", "2 pairs". many: the plural, if it is irregular."""
    return f"{count} {noun if count == 1 else many or noun + 's'}"


def a_type(value: object) -> str:
    """The name of a value's type, with its article: "a list", "an int"."""
    name = type(value).__name__
    return f"an {name}" if name.lower().startswith(("a", "e", "i", "o", "nd")) else f"a {name}"
