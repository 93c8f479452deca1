"""Faults put into a trainer before its first line, by wrapping what it calls in common and torch.

inject({"signal": {"step": 3, "rank": 1, "phase": "data", "numbers": [15]}, "samples": FILE}): each
fault by its name here, and its settings. A step is the number of finished ones, so the first is 0.
Its phases are "data", "step", and then perhaps "validation". With "once": FILE, a fault happens
only while FILE is not there. A rank of None is any.
"""

import hashlib
import io
import json
import math
import os
import pdb
import resource
import signal
import sys
import time
from functools import partial
from importlib import import_module
from pathlib import Path

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_hook
from torch.optim.optimizer import register_optimizer_step_pre_hook

from common import checkpoint, data, dist, stop, watch
from common.files import storage
from common.log import Logger
from common.validation import Validation
from common.workspace import Workspace

now = {"step": 0, "phase": "start"}
_waiting = []  # (step, phase, rank, once, act)


def inject(faults: dict) -> None:
    follow_the_run()
    for name, settings in faults.items():
        put = globals()[f"put_{name}"]
        put(**settings) if isinstance(settings, dict) else put(settings)


def wrap(owner, name: str, around) -> None:
    """Have owner.name(...) call around(the original, ...)."""
    original = getattr(owner, name)
    setattr(owner, name, lambda *args, **options: around(original, *args, **options))


def first_time(once: str | None) -> bool:
    """True where no file says that this fault has happened; leaves the file."""
    if once is None:
        return True
    if Path(once).exists():
        return False
    Path(once).touch()
    return True


def is_rank(rank: int | None) -> bool:
    return rank is None or dist.rank() == rank


# ------------------------------------------------------------------------------ places


def follow_the_run() -> None:
    def begin(original, *args):
        reach(0, "start")
        return original(*args)

    def next_batches(original, own, loader, step):
        def fetched():
            reach(step, "data")
            yield next(loader)

        batches = original(own, fetched(), step)
        reach(step, "saving" if batches is None else "step")
        return batches

    def validate(original, own, step, *args):
        reach(step, "validation")
        return original(own, step, *args)

    wrap(Workspace, "begin", begin)
    wrap(stop.Stop, "next", next_batches)
    wrap(Validation, "_evaluate", validate)


def reach(step: int, phase: str) -> None:
    now.update(step=step, phase=phase)
    for fault in [it for it in _waiting if step >= it[0] and phase == it[1] and is_rank(it[2])]:
        _waiting.remove(fault)
        *_, once, act = fault
        if first_time(once):
            act()


def at_place(step: int, phase: str, rank: int | None, once: str | None, act) -> None:
    """Call act() when this rank first reaches the phase, at or after that step."""
    _waiting.append((step, phase, rank, once, act))


def is_in_step(steps: list[int], rank: int | None) -> bool:
    return now["phase"] == "step" and now["step"] in steps and is_rank(rank)


# ------------------------------------------------------------------------------ signals and pauses


def put_signal(
    step: int,
    numbers: list[int],
    phase: str = "step",
    rank: int | None = None,
    once: str | None = None,
    to_group: bool = False,
    pause: float = 0,
) -> None:
    """Signals to this rank, or to it and its workers, each followed by a pause."""

    def send():
        for number in numbers:
            os.killpg(0, number) if to_group else signal.raise_signal(number)
            time.sleep(pause)

    at_place(step, phase, rank, once, send)


def put_ignored(number: int) -> None:
    """The process starts with this signal ignored."""
    signal.signal(number, signal.SIG_IGN)


def put_closed_pipe(step: int) -> None:
    """The reader of the output ends."""

    def close():
        reading, writing = os.pipe()
        os.close(reading)
        for descriptor in (1, 2):
            os.dup2(writing, descriptor)

    at_place(step, "step", None, None, close)


def put_pause(step: int, file: str, rank: int = 0, phase: str = "step") -> None:
    """The rank waits until the file is there."""

    def wait():
        print("PAUSED", flush=True)
        while not Path(file).exists():
            time.sleep(0.02)

    at_place(step, phase, rank, None, wait)


def spend(seconds: float = 2.5) -> None:
    """Waits for two looks of the watchdog, to which it has been a day. So a test needs no short
    `timeout`, which a busy machine would exceed.
    """
    if watch.mark["idle"] is not None:
        watch.mark["idle"] += 86400
    time.sleep(seconds)
    if watch.mark["idle"] is not None:
        watch.mark["idle"] = 0


def put_hang(step: int, rank: int | None = None, phase: str = "step") -> None:
    """The rank stands still."""
    at_place(step, phase, rank, None, partial(spend, 1000))


def put_hanging_reader(_: bool) -> None:
    """No training sample ever arrives."""

    def getitem(original, *args):
        return time.sleep(1000) if now["phase"] == "data" else original(*args)

    wrap(data.Guarded, "__getitem__", getitem)


def put_slow(step: int, phase: str, rank: int | None = None) -> None:
    """The phase begins a day late."""
    at_place(step, phase, rank, None, spend)


def put_waiting(step: int, phase: str, rank: int) -> None:
    """In this phase, each wait of the rank for the others takes a day."""

    def gather(original, *args):
        if watch.mark["idle"] is not None and now["phase"] == phase:
            watch.mark["idle"] += 86400
        original(*args)
        if watch.mark["idle"] is not None:
            watch.mark["idle"] = 0

    waits = partial(wrap, torch.distributed, "all_gather_object", gather)
    at_place(step, phase, rank, None, waits)


def put_slow_compiler(step: int) -> None:
    """torch.compile takes a day."""

    def backend(graph, _):
        spend()
        print("COMPILED")
        return graph.forward

    double = lambda: torch.compile(lambda x: 2 * x, backend=backend)(torch.ones(1))
    at_place(step, "step", None, None, double)


def put_debugger(step: int, then_hang: bool = False) -> None:
    """A day at the prompt of pdb."""

    def visit():
        sys.stdin = io.StringIO("!spend()\ncontinue\n")
        pdb.set_trace()
        if then_hang:
            spend(1000)

    at_place(step, "step", None, None, visit)


# ------------------------------------------------------------------------------ disk and data


def put_full_disk(first: int, last: int, again: int = 10**9, limit: int = 65536) -> None:
    """From step `first` on, no file of the main rank grows beyond `limit` bytes; from `last` on it
    may; from `again` on it may not. Each save is tried at once, not in the background.
    """

    def save(original, workspace, state, *_):  # without waiting for room
        original(workspace, state)
        workspace.wait()

    wrap(Workspace, "save", save)
    signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    allow = lambda size: resource.setrlimit(resource.RLIMIT_FSIZE, (size, resource.RLIM_INFINITY))
    at_place(first, "step", 0, None, lambda: allow(limit))
    at_place(last, "step", 0, None, lambda: allow(resource.RLIM_INFINITY))
    at_place(again, "step", 0, None, lambda: allow(limit))


def put_error_during_a_write(step: int, file: str) -> None:
    """All ranks fail in this step. Rank 0's first write is so slow that torchrun sends it SIGTERM
    meanwhile, as it does once another rank has ended. That write leaves `file`.
    """

    def held(original, *args):
        time.sleep(2 * first_time(file))
        original(*args)

    def fail():
        raise torch.OutOfMemoryError("CUDA out of memory")

    wrap(checkpoint, "write", held)
    at_place(step, "step", None, None, fail)


def put_missing(step: int, path: str, phase: str = "step") -> None:
    """A file or folder disappears, until the test renames PATH.away back."""
    at_place(step, phase, 0, None, lambda: os.rename(path, f"{path}.away"))


def put_unreadable(step: int, rank: int) -> None:
    """From this step on, one rank can read no sample."""

    def getitem(original, samples, key):
        raise data.Unreadable("its disk is gone")

    at_place(step, "data", rank, None, lambda: wrap(data.Guarded, "__getitem__", getitem))


def put_patience(seconds: float) -> None:
    """How long the run waits for data."""
    storage.PATIENCE = data._BRIEF_WAIT = seconds


def put_worker_death(call: int) -> None:
    """A loader worker is killed while it reads its training sample number `call`."""
    count = [0]

    def getitem(original, samples, key):
        if now["phase"] == "data" and torch.utils.data.get_worker_info():
            count[0] += 1
            if count[0] == call:
                signal.raise_signal(signal.SIGKILL)
        return original(samples, key)

    wrap(data.Guarded, "__getitem__", getitem)


def put_no_shared_memory(_: bool) -> None:
    """/dev/shm has room for no tensor."""

    def refuse(*_):
        raise RuntimeError("unable to write to file </torch_1_2_3>: No space left on device (28)")

    torch.UntypedStorage._share_fd_cpu_ = torch.UntypedStorage._share_filename_cpu_ = refuse


def put_unlabelled(rank: int, values: dict[str, float]) -> None:
    """These entries of one rank's batches are filled with the value that means "no label"."""

    def next_batches(original, *args):
        batches = original(*args)
        for batch in batches if batches and is_rank(rank) else ():
            for key, value in values.items():
                batch[key].fill_(value)
        return batches

    wrap(stop.Stop, "next", next_batches)


# ------------------------------------------------------------------------------ numbers


def put_gradient(steps: list[int], rank: int | None = None) -> None:
    """The gradient overflows in these steps, although the loss is finite."""

    def backward(original, tensor, *args, **options):
        return original(tensor * math.inf if is_in_step(steps, rank) else tensor, *args, **options)

    wrap(torch.Tensor, "backward", backward)


def put_loss(steps: list[int], rank: int | None = None) -> None:
    """The activations of all trained layers overflow in these steps, which makes the loss and the
    batch statistics NaN.
    """

    def overflow(module, _, output):
        is_layer = isinstance(module, nn.Linear | nn.Conv2d) and module.weight.requires_grad
        return output * math.inf if is_layer and is_in_step(steps, rank) else None

    register_module_forward_hook(overflow)


def put_infinite_loss(system: str, steps: list[int]) -> None:
    """The loss is infinite in these steps, although its gradient is finite."""

    def total_loss(original, *args, **options):
        losses = original(*args, **options)
        return losses | {"loss": losses["loss"] + math.inf} if is_in_step(steps, None) else losses

    wrap(import_module(f"{system}.loss"), "total_loss", total_loss)


def put_scaler(scale: float) -> None:
    """Loss scaling as with fp16, which a CPU does not use: the arithmetic stays float32."""
    scaler = partial(torch.amp.GradScaler, init_scale=float(scale))
    torch.amp.GradScaler = lambda device, enabled=False: scaler(device, enabled=True)


def put_not_fused(_: bool) -> None:
    """AdamW is not fused, like most other optimizers."""

    def init(original, *args, **options):
        original(*args, **options | {"fused": False})

    wrap(torch.optim.AdamW, "__init__", init)


def put_no_dropout(_: bool) -> None:
    """For a network that has no option for it."""
    nn.Dropout.forward = lambda _, x: x


def put_worse_scores(after: int) -> None:
    """The weights after this step have worse scores than any before."""

    def evaluate(original, own, step, *args):
        results = original(own, step, *args)
        for measure in own.measures if step > after else ():
            own.scores[step]["own"][measure.name] = -1e6 if measure.higher_is_better else 1e6
        return results

    wrap(Validation, "_evaluate", evaluate)


def put_foreign_device(_: bool) -> None:
    """From the seeding of a step to its clipping, whatever names no device is made on `meta`, as if
    the model were elsewhere.
    """
    foreign = []

    def enter(original, *args):
        original(*args)
        foreign.append(torch.device("meta"))
        foreign[-1].__enter__()

    def leave(original, *args, **options):
        while foreign:
            foreign.pop().__exit__(None, None, None)
        return original(*args, **options)

    wrap(dist, "seed_step", enter)
    wrap(nn.utils, "clip_grad_norm_", leave)


# ------------------------------------------------------------------------------ observers


def _append(file: str, row) -> None:
    with open(file, "a") as log:
        log.write(json.dumps(row) + "\n")


def put_samples(file: str) -> None:
    """Appends (position, digest of all its content) to a file for each training sample read."""

    def getitem(original, samples, key):
        sample = original(samples, key)
        if now["phase"] == "data":  # a worker has the phase in which it was started
            digest = hashlib.sha256()
            for name, value in sorted(sample.items()):
                content = value.tobytes() if hasattr(value, "tobytes") else repr(value).encode()
                digest.update(name.encode() + content)
            _append(file, [repr(key), digest.hexdigest()])
        return sample

    wrap(data.Guarded, "__getitem__", getitem)


def put_trace(file: str) -> None:
    """Appends a row to a file for each optimizer step of rank 0: its rate, the losses that it has
    reported and differentiated, how many calls of modules were in each mode, and how many trainable
    parameters have no gradient.
    """
    new_row = lambda: {"reported": [], "differentiated": [], "modes": [0, 0]}
    row = new_row()

    def add_batch(original, log, step, batch, loss, *args):
        row["reported"].append(loss.item())
        original(log, step, batch, loss, *args)

    def backward(original, tensor, *args, **options):
        row["differentiated"].append(tensor.item())
        original(tensor, *args, **options)

    def count(module, *_):
        if now["phase"] == "step" and not is_stepped[0]:
            row["modes"][module.training] += 1

    def step(optimizer, *_):
        if dist.is_main():
            groups = optimizer.param_groups
            trained = [it for group in groups for it in group["params"] if it.requires_grad]
            row["without_gradient"] = sum(it.grad is None for it in trained)
            _append(file, row | {"step": now["step"], "lr": groups[0]["lr"]})
        row.update(new_row())
        is_stepped[0] = True  # what follows draws

    def seed_step(original, *args):
        is_stepped[0] = False
        original(*args)

    is_stepped = [True]
    wrap(Logger, "add_batch", add_batch)
    wrap(torch.Tensor, "backward", backward)
    wrap(dist, "seed_step", seed_step)
    register_module_forward_hook(count)
    register_optimizer_step_pre_hook(step)
