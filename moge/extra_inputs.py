"""Extra network inputs, such as sparse depth: the sample keys listed in `MoGe.input_keys`.

Training, validation and sample visualization all get these inputs through this module.
"""

from collections.abc import Callable, Iterable
from inspect import signature
from typing import Any

from torch import nn

from common.files.disk import tell_once

# Built-in keys of training samples, evaluation samples and the inputs of the losses
OWN_KEYS = frozenset(
    "image depth intrinsics normal points valid focal depth_mask depth_mask_fin depth_mask_inf"
    " is_metric shows_depth has_sharp_boundary negative_depth_passes label_type name path set"
    " is_rough"
    " position bad".split()
)


def input_keys_of(network: object) -> tuple[str, ...]:
    """Returns `network.input_keys`, or () for a baseline or custom network that has none."""
    return getattr(network, "input_keys", ())


def further_inputs(network: object, sample: dict[str, Any]) -> dict[str, Any]:
    """Returns the values of `network.input_keys` in `sample`, to pass as keyword arguments.

    sample: a batch for `forward`, or a single sample for `infer`. Warns about missing keys.
    """
    inputs = {}
    for key in input_keys_of(network):
        if key in sample:
            inputs[key] = sample[key]
        else:
            tell_once(f"WARNING: some data has no '{key}': the network runs without that input")
    return inputs


def warn_of_unlisted(model: nn.Module, keys: Iterable[str], say: Callable[[str], None]) -> None:
    """Warns about data `keys` that `forward` accepts but that are missing from `input_keys`."""
    taken = signature(model.forward).parameters.keys() & set(keys)
    for key in sorted(taken.difference(input_keys_of(model))):
        remedy = "add it to the network's `input_keys`, so that training and validation pass it"
        say(f"WARNING: both the data and the network's `forward` have '{key}': {remedy}")
