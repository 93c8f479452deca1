"""Faults put into a running trainer before its first line, by wrapping what it calls in common and
in torch.

inject({"signal": {"step": 3, "rank": 1, "phase": "data", "numbers": [15]}, "samples": FILE}): a
fault by its name here and its settings. Those at a place wait for the rank to announce it
(watch.at); with "once": FILE they happen only while FILE is not there.
"""

import hashlib
import json
import os
import resource
import signal
import time
from functools import partial
from pathlib import Path

import torch

from common import checkpoint, data, dist, state
from common.files import storage
from common.runtime import watch


def inject(faults: dict) -> None:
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


def at_place(step: int, phase: str, rank: int | None, once: str | None, act) -> None:
    """Call act() when this rank (None: any) first announces a phase that begins with `phase` at or
    after that step.

    A validation counts its own samples instead of steps: its phases are taken at the last training
    step announced.
    """
    seen, done = [-1], []

    def at(original, now, what):
        if not what.startswith(("validate", "evaluate")):
            seen[0] = now
        original(now, what)
        here = rank is None or dist.rank() == rank
        there = seen[0] >= step and what.startswith(tuple(phase.split("|")))
        if here and there and not done and first_time(once):
            done.append(1)
            act()

    wrap(watch, "at", at)


def put_signal(
    step: int,
    numbers: list[int],
    phase: str = "train step",
    rank: int | None = None,
    once: str | None = None,
) -> None:
    """Signals to this rank, one after the other."""
    at_place(step, phase, rank, once, lambda: [os.kill(os.getpid(), number) for number in numbers])


def put_hang(step: int, rank: int, phase: str = "train step") -> None:
    """The rank stands still."""
    at_place(step, phase, rank, None, lambda: time.sleep(1000))


def put_pause(step: int, file: str, rank: int = 0) -> None:
    """The rank waits until the file is there."""

    def wait():
        print("PAUSED", flush=True)
        while not Path(file).exists():
            time.sleep(0.02)

    at_place(step, "train step", rank, None, wait)


def put_full_disk(first: int, last: int, again: int = 10**9, limit: int = 65536) -> None:
    """From the announcement of step `first` on, no file of the main rank grows beyond `limit`
    bytes; from `last` on it may; from `again` on it may not.
    """
    signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    allow = lambda size: resource.setrlimit(resource.RLIMIT_FSIZE, (size, resource.RLIM_INFINITY))
    at_place(first, "train step", 0, None, lambda: allow(limit))
    at_place(last, "train step", 0, None, lambda: allow(resource.RLIM_INFINITY))
    at_place(again, "train step", 0, None, lambda: allow(limit))


def put_missing(step: int, path: str, phase: str = "train step") -> None:
    """A file or folder disappears, until the test renames PATH.away back."""
    at_place(step, phase, 0, None, lambda: os.rename(path, f"{path}.away"))


def put_unreadable(step: int, rank: int) -> None:
    """From this step on, one rank can read no sample."""

    def getitem(original, samples, key):
        raise data.Unreadable("its disk is gone")

    at_place(step, "train step", rank, None, lambda: wrap(data.Guarded, "__getitem__", getitem))


def put_patience(seconds: float) -> None:
    """How long the run waits for data, and for room on the disk."""
    storage.PATIENCE = data._BRIEF_WAIT = checkpoint._LAST_WAIT = seconds


def put_gradient(rank: int, factors: dict[str, float]) -> None:
    """Multiplies the loss that one rank differentiates, at the updates numbered here, counted by
    calls of StepGuard.check.
    """
    count = [0]

    def backward(original, tensor, *args, **options):
        factor = float(factors.get(str(count[0]), 1.0)) if dist.rank() == rank else 1.0
        return original(tensor if factor == 1.0 else tensor * factor, *args, **options)

    def step(original, *args):
        count[0] += 1
        return original(*args)

    wrap(torch.Tensor, "backward", backward)
    wrap(state.StepGuard, "check", step)


def put_loss(rank: int, steps: list[int], value: float = float("nan"), until: int = 0) -> None:
    """The loss that one rank reports is `value` at these updates, and at all from `until` on where
    that is not 0.
    """
    count = [-1]

    def step(original, own, optimizer, loss, norm, where):
        count[0] += 1
        bad = dist.rank() == rank and (count[0] in steps or (until and count[0] >= until))
        return original(own, optimizer, loss * 0 + value if bad else loss, norm, where)

    wrap(state.StepGuard, "check", step)


def put_scaler(_) -> None:
    """Loss scaling as with fp16, also where the device has none: the arithmetic stays fp32."""
    scaler = partial(torch.amp.GradScaler, init_scale=1024.0)
    torch.amp.GradScaler = lambda device, enabled=False: scaler(device, enabled=True)


def put_drift(step: int, rank: int) -> None:
    """One weight of one rank is changed before a step."""
    models = []

    def init(original, own, model, *args, **options):
        models.append(model)
        original(own, model, *args, **options)

    @torch.no_grad()
    def change():
        weight = next(p for p in models[0].parameters() if p.requires_grad)
        weight.view(-1)[0] += 1e-3

    wrap(state.StepGuard, "__init__", init)
    at_place(step, "train step", rank, None, change)


def put_samples(file: str) -> None:
    """Append (position, digest of everything in the sample) to a file, for every training sample
    read.
    """

    def getitem(original, samples, key):
        sample = original(samples, key)
        # A validation's; a worker has the phase in which it was started
        if watch.mark["phase"] != "data":
            return sample
        digest = hashlib.sha256()
        for name, value in sorted(sample.items()):
            digest.update(name.encode())
            digest.update(value.tobytes() if hasattr(value, "tobytes") else repr(value).encode())
        with open(file, "a") as log:
            log.write(json.dumps([repr(key), digest.hexdigest()]) + "\n")
        return sample

    wrap(data.Guarded, "__getitem__", getitem)


def put_worker_death(call: int, once: str) -> None:
    """A loader worker is killed while it reads its sample number `call`."""
    count = [0]

    def getitem(original, samples, key):
        count[0] += 1
        in_worker = torch.utils.data.get_worker_info() is not None
        if count[0] == call and in_worker and first_time(once):
            os.kill(os.getpid(), signal.SIGKILL)
        return original(samples, key)

    wrap(data.Guarded, "__getitem__", getitem)


def put_slow_writes(seconds: float) -> None:
    """Every file of a checkpoint takes this much longer."""

    def slow(original, path, value):
        time.sleep(seconds)
        original(path, value)

    wrap(checkpoint, "write_file", slow)


def put_error_during_a_write(step: int, file: str) -> None:
    """All ranks fail in this step. Rank 0's writes are held up until torchrun has sent it SIGTERM,
    as it does once another rank has ended. `file` is left if a write had to wait.
    """
    heard = []
    wrap(state.StepGuard, "note_signal", lambda original, *args: heard.append(original(*args)))

    def held(original, path, value):
        Path(file).touch()
        while not heard:
            time.sleep(0.02)
        original(path, value)

    def fail():
        raise torch.OutOfMemoryError("CUDA out of memory")

    wrap(checkpoint, "write_file", held)
    at_place(step, "train step", None, None, fail)


def put_foreign_device(_: bool) -> None:
    """From the seeding of a step to its backward pass, whatever names no device is made on `meta`,
    as if the model were elsewhere.
    """
    foreign = []

    def enter(original, *args):
        original(*args)
        foreign.append(torch.device("meta"))
        foreign[-1].__enter__()

    def leave(original, own):
        while foreign:
            foreign.pop().__exit__(None, None, None)
        original(own)

    wrap(dist, "seed_step", enter)
    wrap(state.StepGuard, "read_last", leave)
