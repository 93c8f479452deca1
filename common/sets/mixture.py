"""Validates the sampling weights of a mixture of training sets, and formats them for the log."""

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple


class Part(NamedTuple):
    name: str
    size: str  # with its unit, such as "9 pairs"
    weight: float


def check_weights(weights: Mapping[str, Any]) -> list[float]:
    """Converts {option: weight} to a list of floats.

    Raises ValueError if a weight is not a finite, non-negative number, or if all weights are 0.
    """
    numbers = []
    for option, value in weights.items():
        try:
            number = float(value)
        except (TypeError, ValueError):
            number = math.nan
        if not 0 <= number < math.inf:
            found = "empty" if value is None else repr(value)
            raise ValueError(f"{option} is {found}: set a positive number, or 0 to skip the set")
        numbers.append(number)
    if numbers and not any(numbers):
        raise ValueError(f"no data set has a weight above 0: set one, such as {option}=1")
    return numbers


def weights_of(entries: Sequence[Any], by_size: Sequence[Any] = ()) -> list[float]:
    """Returns the validated sampling weight of each entry in a list such as `data.datasets`.

    by_size: special weight values that stand for a function of the set's size. They count as 1
    here, as does a missing weight.
    """
    weights = {}
    for number, entry in enumerate(entries):
        if not isinstance(entry, Mapping):
            raise ValueError(f"data.datasets.{number} is {entry!r}: write {{path: FOLDER}}")
        weight = entry.get("weight", 1)
        weights[f"data.datasets.{number}.weight"] = 1 if weight in by_size else weight
    return check_weights(weights)


def describe_shares(parts: Sequence[Part], replay: float) -> list[str]:
    """Returns one log line per data set with its percentage of the samples; [] for a single set.

    replay: the fraction of the samples that comes from the replay data.
    """
    if len(parts) < 2:
        return []
    total = sum(part.weight for part in parts)
    lines = []
    for name, size, weight in parts:
        share = (1 - replay) * weight / total
        lines.append(f"training set {name}: {size}, {100 * share:.3g} % of the samples")
    if replay:
        lines.append(f"replay: {100 * replay:.3g} % of the samples")
    return lines
