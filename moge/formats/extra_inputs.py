"""Further inputs of the network, such as sparse depth. Training, validation and the drawn samples
all get them here: the keys of a sample that the network lists in `MoGe.input_keys`.
"""

from collections.abc import Callable, Iterable
from inspect import signature
from typing import Any

from torch import nn

from common.files.disk import tell_once

# Of the samples of training and evaluation, and of what the losses are given
OWN_KEYS = frozenset(
    "image depth intrinsics normal points valid focal depth_mask depth_mask_fin depth_mask_inf"
    " is_metric shows_depth has_sharp_boundary negative_depth_passes label_type name path set"
    " position bad".split()
)


def input_keys_of(network: object) -> tuple[str, ...]:
    """Empty for a baseline, or for a caller's own network."""
    return getattr(network, "input_keys", ())


def further_inputs(network: object, sample: dict[str, Any]) -> dict[str, Any]:
    """Keyword arguments of `forward` from a batch, or of `infer` from a sample."""
    inputs = {}
    for key in input_keys_of(network):
        if key in sample:
            inputs[key] = sample[key]
        else:
            tell_once(f"WARNING: some data has no '{key}': the network runs without that input")
    return inputs


def warn_of_unlisted(model: nn.Module, keys: Iterable[str], say: Callable[[str], None]) -> None:
    """Warn of further keys of the data that `forward` takes, but would not be given."""
    taken = signature(model.forward).parameters.keys() & set(keys)
    for key in sorted(taken.difference(input_keys_of(model))):
        remedy = "add it to the network's `input_keys`, so that training and validation pass it"
        say(f"WARNING: both the data and the network's `forward` have '{key}': {remedy}")
