"""Run a train.py under a loss scale, and record what each of its steps does.

    python watched_training.py JOB

JOB is JSON with the arguments of `main`. Each rank writes FOLDER/rank_N.pkl, a dict of:

steps          one dict a step: see `Watcher.train_step`
validations    by step, what it has scored: see `Watcher.validate`
timeouts       with which it has joined a process group

As a user may, it adds a second network with an optimizer of its own: the head, a single weight.
Several ranks do not train it.

Tensors are stored as arrays, thousands of which are much quicker to read.
"""

import gc
import inspect
import json
import os
import pickle
import signal
import sys
import weakref
import zlib
from contextlib import ExitStack, suppress
from importlib import import_module
from pathlib import Path
from unittest import mock

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parents[2])

import numpy as np
import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.optim.optimizer import register_optimizer_step_pre_hook

from common import data, dist
from common.validation import Validation
from common.workspace import Workspace

LOSS_SCALE = 1024.0
HEAD_GRADIENT = 0.25  # in every micro-batch
HEAD_LR = 0.5
IMAGES = ("video", "left_image", "image", "images", "rgba", "background")  # of a batch


def digest(values: torch.Tensor | np.ndarray) -> int:
    return zlib.crc32(np.asarray(values).tobytes())


def as_arrays(tensors: dict) -> dict:
    return {name: tensor.numpy().copy() for name, tensor in tensors.items()}


def first_sample_twice(batch: dict) -> dict:
    return {
        name: torch.cat([value[:1], value[:1]]) if torch.is_tensor(value) else 2 * value[:1]
        for name, value in batch.items()
    }


class Watcher(ExitStack):
    """Wraps the functions that every loop has. On exit, all is as it was."""

    def __init__(self):
        super().__init__()
        self.steps = []
        self.validations = {}
        self.timeouts = []
        self.model = None
        self.head = nn.Parameter(torch.zeros(()))
        self.head_optimizer = torch.optim.SGD([self.head], HEAD_LR)
        self.loaded = lambda: None  # a weak reference to a tensor of the checkpoint

    def replace(self, owner, name: str, value) -> None:
        self.enter_context(mock.patch.object(owner, name, value))

    def wrap(self, owner, name: str, around) -> None:
        """Have owner.name(...) call around(the original, ...)."""
        original = getattr(owner, name)
        self.replace(owner, name, lambda *args, **options: around(original, *args, **options))

    def train_step(self, original, net, *args):
        """Record "before" and "after", the weights; "random", the state of PyTorch's generator;
        "holds_checkpoint", whether the loaded one is still in memory; "batches", see `note_input`
        and `note_loss`; and "updates" and "head_updates", see `note_update`.
        """
        is_first = self.model is not getattr(net, "module", net)  # of a launch
        self.model = getattr(net, "module", net)
        if is_first and net is not self.model:
            net.register_comm_hook(None, self.exchange)
        elif is_first:
            given = inspect.signature(original).bind(net, *args).arguments
            given["optimizers"].append(self.head_optimizer)
        step = {"before": as_arrays(self.model.state_dict()), "batches": [], "updates": []}
        step["head_updates"] = []
        step["random"] = digest(torch.get_rng_state())
        if self.loaded() is not None:
            gc.collect()
        step["holds_checkpoint"] = self.loaded() is not None
        self.steps.append(step)
        with ExitStack() as hooks:
            hooks.enter_context(register_optimizer_step_pre_hook(self.note_update))
            hooks.enter_context(self.model.register_forward_pre_hook(self.note_input))
            for name, parameter in self.trained().items():
                hooks.enter_context(parameter.register_hook(self.gradient_hook(name)))
            result = original(net, *args)
        step["after"] = as_arrays(self.model.state_dict())
        return result

    def load(self, original, *args, **options) -> dict:
        saved = original(*args, **options)
        if saved:
            self.loaded = weakref.ref(next(iter(saved["model"].values())))
        return saved

    def join(self, original, timeout):
        self.timeouts.append(timeout)
        return original(timeout)

    def exchange(self, group, bucket):
        """DDP's own averaging, counted in the micro-batch's "exchanges"."""
        self.steps[-1]["batches"][-1]["exchanges"] += 1
        return allreduce_hook(group, bucket)

    def trained(self) -> dict:
        return {name: it for name, it in self.model.named_parameters() if it.requires_grad}

    def note_input(self, model, inputs) -> None:
        """Begin the record of a micro-batch: the network's "inputs", and what is "in_eval_mode"."""
        batch = {"inputs": [digest(it) for it in inputs if torch.is_tensor(it)], "gradients": {}}
        batch["in_eval_mode"] = [name for name, it in model.named_modules() if not it.training]
        self.steps[-1]["batches"].append(batch | {"exchanges": 0})

    def note_loss(self, loss: torch.Tensor, batch: dict) -> None:
        """Record a micro-batch's "loss", "items", "positions" and "images". Its backward pass adds
        "factor", by which the loop has multiplied the loss; "is_cleared"; and the product's
        "gradients".
        """
        record = self.steps[-1]["batches"][-1]
        record["loss"] = loss.item()
        record["items"] = batch["item"].tolist()
        record["positions"] = batch["positions"].tolist()
        record["images"] = tuple(digest(batch[key]) for key in IMAGES if key in batch)

        def before_backward(factor):
            gradients = [it.grad for it in self.model.parameters() if it.grad is not None]
            record["is_cleared"] = not any(gradient.any() for gradient in gradients)
            record["factor"] = factor.item()

        loss.register_hook(before_backward)

    def gradient_hook(self, name: str):
        def note(gradient):
            self.steps[-1]["batches"][-1]["gradients"][name] = gradient.numpy().copy()

        return note

    def note_update(self, optimizer, *_) -> None:
        """Record the "gradients", "rates", "decays" and "momenta" that the optimizer gets. Of the
        head's, record the gradient and the rate.
        """
        if optimizer is self.head_optimizer:
            update = self.head.grad.item(), optimizer.param_groups[0]["lr"]
            self.steps[-1]["head_updates"].append(update)
            return
        groups = {it: group for group in optimizer.param_groups for it in group["params"]}
        update = {"gradients": {}, "rates": {}, "decays": {}}
        update["momenta"] = [group["betas"][0] for group in optimizer.param_groups]
        for name, parameter in self.trained().items():
            update["rates"][name] = groups[parameter]["lr"]
            update["decays"][name] = groups[parameter]["weight_decay"]
            if parameter.grad is not None:
                update["gradients"][name] = parameter.grad.numpy().copy()
        self.steps[-1]["updates"].append(update)

    def validate(self, original, validation, step: int) -> None:
        """Record "used", digests of the weights of all modules that run; "in_train_mode", the
        classes of some of them; and "weights", digests of those that this rank would keep.
        """
        record = {"used": set(), "in_train_mode": set()}
        seen = set()

        def note(module, _):
            if module.training:
                record["in_train_mode"].add(type(module).__name__)
            if module not in seen:
                seen.update(module.modules())
                record["used"].update(map(digest, module.state_dict().values()))

        with register_module_forward_pre_hook(note):
            original(validation, step)
        record["weights"] = list(map(digest, validation.model.state_dict().values()))
        self.validations[step] = record


def run_train(watcher: Watcher, train, twice: bool, resumes: bool) -> None:
    def with_items(batch: dict) -> dict:
        names = batch.get("sequence") or batch.get("path") or batch["name"]
        items = {"item": torch.tensor([zlib.crc32(it.encode()) for it in names])}
        items["positions"] = batch["position"]  # which pi3 keeps from its loss
        return (first_sample_twice(batch) if twice else batch) | items

    def batches(original, *args):
        return ([with_items(batch) for batch in step] for step in original(*args))

    def total_loss(original, out, batch, *args, **options):
        losses = original(out, batch, *args, **options)
        of_head = HEAD_GRADIENT * (watcher.head - watcher.head.detach())  # its value is 0
        losses = losses | {"loss": losses["loss"] + of_head}
        watcher.note_loss(losses["loss"], batch)
        return losses

    def seed_step(original, seed, step):
        if step == 0:
            signal.raise_signal(signal.SIGUSR2)
        original(seed, step)

    watcher.wrap(data, "batches", batches)
    watcher.wrap(train, "total_loss", total_loss)
    watcher.wrap(Validation, "run", watcher.validate)
    watcher.wrap(Workspace, "load", watcher.load)
    watcher.wrap(dist, "group_options", watcher.join)
    if resumes:
        watcher.wrap(dist, "seed_step", seed_step)
        with suppress(SystemExit):
            dist.run(train.main)
        assert len(watcher.steps) == 1
    dist.run(train.main)


def main(module: str, words: list[str], folder: str, twice: bool, resumes: bool) -> None:
    """words: the command line. twice: a batch of two samples holds the first of them twice.
    resumes: a signal stops the run after its first step, and the same processes launch it again.
    """
    loop = import_module(module)
    scaler = torch.amp.GradScaler
    with Watcher() as watcher:
        # A CPU's is otherwise off
        watcher.replace(torch.amp, "GradScaler", lambda kind, enabled: scaler(kind, LOSS_SCALE))
        watcher.replace(nn.Dropout, "forward", lambda _, x: x)  # it depends on the batch's size
        watcher.replace(sys, "argv", words)
        watcher.wrap(loop, "train_step", watcher.train_step)
        run_train(watcher, loop, twice, resumes)
    record = {"steps": watcher.steps, "validations": watcher.validations}
    record["timeouts"] = watcher.timeouts
    Path(folder, f"rank_{os.environ.get('RANK', 0)}.pkl").write_bytes(pickle.dumps(record))


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))
