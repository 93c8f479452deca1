"""Saving and resuming `TrainState.extra`: additional objects that have a `state_dict`.

A checkpoint stores {name: [rank 0's state, then for each other rank the entries that differ]}. A
network is therefore stored only once, and per-rank state is not lost.
"""

import copy
import hashlib
import io
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from .. import dist
from ..runtime.errors import caught, reason_of
from ..runtime.words import a_type

_Warn = Callable[[str], None]


def check(extra: Mapping[str, Any]) -> None:
    """Raises ValueError, naming the entry, if an entry of `extra` cannot be saved and reloaded."""
    for name, part in extra.items():
        _state_of(name, part)


def collect(extra: Mapping[str, Any], warn: _Warn) -> dict[str, list[dict[Any, Any]]]:
    """Returns CPU copies of the entries' states, for a checkpoint. All ranks must call this.

    An entry that cannot be saved is skipped with a warning.
    """
    states = {}
    faults = []
    for name, part in extra.items():
        try:
            states[name] = _state_of(name, part)
        except Exception as error:  # the user's state_dict may raise any exception
            caught(error)
            faults.append(f"state.extra[{name!r}] cannot be saved: {reason_of(error)}")
    digests = {}
    for name, state in states.items():
        digests[name] = {key: repr(_mapped(value, _digest)) for key, value in state.items()}
    ranks = dist.gather((digests, faults))
    for _, faults in ranks:
        for fault in faults:
            warn(f"{fault}. The checkpoint is saved without it")

    first = ranks[0][0]
    changes = {}
    for name, state in states.items():
        known = first.get(name, {})
        same = [key for key in state if digests[name][key] == known.get(key)]
        changes[name] = {"own": {key: state[key] for key in state if key not in same}, "same": same}
    others = dist.gather(changes)[1:]
    collected = {}
    for name in dict.fromkeys(name for digests, _ in ranks for name in digests):
        collected[name] = [states.get(name), *(changes.get(name) for changes in others)]
        _warn_of_drift(name, extra.get(name), collected[name][1:], warn)
    return collected


def _warn_of_drift(name: str, part: Any, others: list[Any], warn: _Warn) -> None:
    if not isinstance(part, nn.Module):
        return
    parameters = dict(_unwrapped(part).named_parameters())
    if any(parameters.keys() & other["own"].keys() for other in others if other):
        fault = f"the parameters of state.extra[{name!r}] differ between the ranks"
        warn(f"{fault}: to average their gradients, call the module through dist.parallel")


def load(extra: Mapping[str, Any], stored: Mapping[str, list[Any]], warn: _Warn) -> list[Any]:
    """Loads this rank's stored state into each entry. Returns the entries that were restored."""
    loaded = []
    for name in stored.keys() - extra.keys():
        fault = f"the checkpoint has state.extra[{name!r}], but the script does not"
        warn(f"{fault}, so later checkpoints will lack it: to resume it, add it before run.restore")
    for name, part in extra.items():
        state = _of_this_rank(name, stored[name], warn) if name in stored else None
        if state is None:
            warn(f"the checkpoint has no state.extra[{name!r}], which starts as the script made it")
            continue
        try:
            # Copy the tensors, so that they are not memory-mapped from the checkpoint file
            _unwrapped(part).load_state_dict(copy.deepcopy(state))
        except (RuntimeError, ValueError, KeyError) as error:
            reason = " ".join(str(error).split())[:300]
            fault = f"state.extra[{name!r}] does not fit the checkpoint ({reason})"
            raise ValueError(f"{fault}: to start it anew, give it another name") from error
        loaded.append(part)
    return loaded


def _of_this_rank(name: str, ranks: list[Any], warn: _Warn) -> dict[Any, Any] | None:
    first, *others = ranks
    if len(ranks) != dist.world_size():
        if any(other and other["own"] for other in others):
            fault = f"each of {len(ranks)} ranks saved its own state.extra[{name!r}]"
            warn(f"{fault}; with {dist.world_size()} now, all continue from that of the first")
        return first
    if dist.is_main():
        return first
    other = others[dist.rank() - 1]
    return other and {key: first[key] for key in other["same"]} | other["own"]


def follow_scheduler(
    optimizer: torch.optim.Optimizer, saved_groups: list[dict[str, Any]], warn: _Warn
) -> None:
    """Restores the values that a scheduler had set in the optimizer's parameter groups.

    Most schedulers compute the next learning rate from the previous one.
    """
    for group, saved in zip(optimizer.param_groups, saved_groups, strict=False):
        if group.get("initial_lr") != saved.get("initial_lr"):
            fault = "a changed learning rate has no effect, as the scheduler resumes with its own"
            warn(f"{fault}: to start the scheduler anew, give it another name in state.extra")
        keys = ["lr", "betas", "momentum"] if "max_momentum" in saved else ["lr"]
        group.update({key: saved[key] for key in keys if key in saved})


def _state_of(name: str, part: Any) -> dict[Any, Any]:
    """Returns the state dict of `part` on the CPU, after a test round trip through `torch.save`."""
    entry = f"state.extra[{name!r}]"
    if not (hasattr(part, "state_dict") and hasattr(part, "load_state_dict")):
        fault = f"{entry} is {a_type(part)}, without state_dict and load_state_dict"
        raise ValueError(f"{fault}: put a tensor into a module, such as nn.ParameterDict")
    state = _unwrapped(part).state_dict()
    if not isinstance(state, dict):
        raise ValueError(f"{entry}.state_dict() returns {a_type(state)}: return a dict")
    state = copy.copy(state)
    for key, value in state.items():
        file = io.BytesIO()
        try:
            torch.save(_mapped(value, _without_numpy), file)
            file.seek(0)
            state[key] = torch.load(file, map_location="cpu", weights_only=True)
        except Exception as error:  # pickle raises many types of exception
            fault = f"{entry}.state_dict()[{key!r}] cannot be read back with weights_only=True"
            raise ValueError(f"{fault}: use only tensors and plain Python types in it") from error
    return state


def _unwrapped(part: Any) -> Any:
    return part.module if isinstance(part, DistributedDataParallel) else part


def _mapped(value: Any, change: Callable[[Any], Any]) -> Any:
    """Applies `change` to every leaf of nested dicts, lists and tuples, keeping their types."""
    if isinstance(value, dict):
        changed = copy.copy(value)
        for key, item in value.items():
            changed[key] = _mapped(item, change)
        return changed
    if type(value) in (list, tuple):
        return type(value)(_mapped(item, change) for item in value)
    return change(value)


def _without_numpy(value: Any) -> Any:
    """Converts a NumPy scalar to a Python one.

    A schedule that is computed with NumPy leaves such scalars in the scheduler's state.
    """
    return value.item() if isinstance(value, np.generic) else value


def _digest(value: Any) -> Any:
    if not isinstance(value, Tensor):
        return value
    content = value.detach().to_dense().contiguous().reshape(-1).view(torch.uint8).numpy()
    return value.shape, value.dtype, hashlib.sha256(content.data).hexdigest()
