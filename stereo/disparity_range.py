"""The disparity limit of training and validation, and a warning about labels that exceed it."""

import math
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import numpy as np

from common.config import Config
from common.errors import plural

from .readers import read_truth

_PAIRS = 16  # number of pairs to sample from the training sets, and again from the validation sets


def limit_of(cfg: Config) -> float:
    """Returns the disparity at and above which labels are ignored.

    This is `data.max_disparity` if set, else `model.max_disp`, which the initial weights determine.
    """
    return cfg.data.max_disparity or cfg.model.max_disp


def range_warning(trained: Sequence[Any], held_out: Sequence[Any], cfg: Config) -> str:
    """Returns a warning if any ground-truth disparities are too large to be used, else "".

    trained, held_out: the training and validation `StereoSet`s. Only a few pairs are checked.
    """
    limit = limit_of(cfg)
    shares = []
    largest = 0.0
    for name, sets in (("training", trained), ("validation", held_out)):
        pairs = _spread(sets)
        known = beyond = 0
        for pair in pairs:
            with suppress(ValueError, OSError):  # reported when the run reads the pair
                truth = read_truth(pair)
                known += np.count_nonzero(truth > 0)
                beyond += np.count_nonzero(truth >= limit)
                largest = max(largest, float(truth.max()))
        if beyond:
            shares.append(f"{100 * beyond / known:.3g} % in {plural(len(pairs), name + ' pair')}")
    if not shares:
        return ""
    option = "data.max_disparity" if limit != cfg.model.max_disp else "model.max_disp"
    remedy = f"raise {option}"
    if cfg.init and option == "model.max_disp":  # a wider range makes trained weights worse
        option = f"{option} of the initial weights"
        factor = max(0.01, math.floor(100 * limit / largest) / 100)
        remedy = f"resize the images to {factor:g} of their size, and scale the disparities too"
    fault = f"disparities go up to {largest:.0f} px, and labels of {limit:g} px or more are ignored"
    return f"WARNING: {fault} ({option}): {', '.join(shares)}. To use them, {remedy}"


def _spread(sets: Sequence[Any]) -> list[Any]:
    """Returns about `_PAIRS` evenly spaced pairs, at least one from each data set."""
    pairs = []
    for source in sets:
        count = min(len(source.pairs), math.ceil(_PAIRS / len(sets)))
        pairs += [source.pairs[i * len(source.pairs) // count] for i in range(count)]
    return pairs
