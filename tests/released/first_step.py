"""Run a training, and write what its first step starts from, which is the same on all processors.

python tests/released/first_step.py FILE SCRIPT WORD ...    runs `python SCRIPT WORD ...`

FILE then holds
    positions    of the samples
    pictures     their mean levels, which may differ in rounding
    network      digest of all its weights and statistics, those that are frozen too
    optimizer    digests of the weights with their moments, by rate and first beta
    second       the same for a second optimizer, if the loop has one
"""

import hashlib
import json
import runpy
import sys
from pathlib import Path
from unittest import mock

import torch
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.optim.optimizer import register_optimizer_step_pre_hook

sys.path.insert(0, "")  # the version whose folder is the current one
from common import data

found = {"positions": [], "pictures": [], "network": None, "optimizer": {}}
load = data.batches
optimizers = []  # those that have taken a step


def digest(values: list[bytes]) -> str:
    """Of the values in any order, as versions order and name parameters in ways of their own."""
    return hashlib.sha256(b"".join(sorted(values))).hexdigest()[:16]


def content(value: torch.Tensor) -> bytes:
    return hashlib.sha256(value.detach().contiguous().numpy().tobytes()).digest()


def batches(*arguments):
    """Note the samples of the first step."""
    for step in load(*arguments):
        for batch in () if found["positions"] else step:
            levels = []
            for value in batch.values():
                if torch.is_tensor(value) and value.dtype == torch.uint8 and value.ndim > 3:
                    levels.append(round(value.double().mean().item(), 3))
            found["positions"] += batch["position"].tolist()
            found["pictures"] += sorted(levels)
        yield step


def before_forward(module: torch.nn.Module, inputs: tuple) -> None:
    """Note the weights of the network that trains, which is called before its parts are."""
    trains = module.training and any(weight.requires_grad for weight in module.parameters())
    if trains and not found["network"]:
        found["network"] = digest([content(value) for value in module.state_dict().values()])


def before_step(optimizer: torch.optim.Optimizer, *_) -> None:
    """Note what an optimizer begins with, and write the file."""
    if optimizer in optimizers:
        return
    digests = found.setdefault("second" if optimizers else "optimizer", {})
    optimizers.append(optimizer)
    parameters = {}
    for group in optimizer.param_groups:
        name = "rate {lr:.6g}, beta {betas[0]:.6g}".format(**group)
        for parameter in group["params"]:
            state = optimizer.state.get(parameter, {})
            if state:  # none where there has never been a gradient
                moments = [content(state[key].float()) for key in sorted(state)]
                parameters.setdefault(name, []).append(content(parameter) + b"".join(moments))
    for name, values in sorted(parameters.items()):
        digests[name] = f"{len(values)} parameters, {digest(values)}"
    lines = [f"{json.dumps(name)}: {json.dumps(value)}" for name, value in found.items()]
    file.write_text("{" + ",\n ".join(lines) + "}\n")


if __name__ == "__main__":
    file = Path(sys.argv[1])
    sys.argv = sys.argv[2:]
    with (
        mock.patch.object(data, "batches", batches),
        register_module_forward_pre_hook(before_forward),
        register_optimizer_step_pre_hook(before_step),
    ):
        runpy.run_path(sys.argv[0], run_name="__main__")
