"""Samples addressed by position: sample p of a run is a pure function of (seed, p). So a resumed
run, another number of workers or another world size sees the same ones, with no loader state.
"""

import multiprocessing
import os
import signal
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import lru_cache

import cv2
import numpy as np
import torch
from torch.utils.data import DataLoader, get_worker_info

from . import dist, system, watch
from .errors import reason_of
from .files.disk import tell_once
from .files.packed import use_cache

# ------------------------------------------------------------------------------ positions


def rng(seed: int, position: int, *stream: int) -> np.random.Generator:
    """A generator from its arguments alone; `stream` tells uses at one position apart."""
    words = []
    for value in (seed, position, *stream):
        words += [value & 0xFFFFFFFF, value >> 32 & 0xFFFFFFFF]
    return np.random.default_rng(words)


@lru_cache(maxsize=2)  # an epoch's end and the next one's beginning
def permutation(seed: int, epoch: int, size: int) -> np.ndarray:
    order = np.arange(size, dtype=np.int32)
    rng(seed, epoch, size).shuffle(order)
    return order


def epoch_item(seed: int, position: int, size: int) -> int:
    """Item at a position of a run over so many: every epoch is a permutation of its own."""
    return int(permutation(seed, position // size, size)[position % size])


def samples_a_step(cfg) -> int:
    """The number on all ranks together; in pi3 that of images, at most."""
    return cfg.batch_size * cfg.accumulation * dist.world_size()


def fit_accumulation(cfg) -> None:
    """Set `accumulation` so that a step has `total_batch_size` samples, if that is given.
    ValueError names a `batch_size` that reaches it.
    """
    total = cfg.get("total_batch_size")
    ranks = dist.world_size()
    if total is None:
        return
    if type(total) is not int or total < 1:
        raise ValueError(f"total_batch_size must be a whole number above 0, or null, not {total}")
    if total % ranks:
        remedy = f"use a number of GPUs that divides it, or set it to {total + -total % ranks}"
        raise ValueError(f"total_batch_size {total} cannot be split among {ranks} GPUs: {remedy}")
    share = total // ranks
    if share % cfg.batch_size:
        fits = max(size for size in range(1, cfg.batch_size) if share % size == 0)
        fault = f"is not a multiple of batch_size {cfg.batch_size} x {ranks} processes"
        raise ValueError(f"total_batch_size {total} {fault}: set batch_size {fits}")
    accumulation = share // cfg.batch_size
    if "accumulation" in cfg.typed and cfg.accumulation != accumulation:
        fault = f"needs accumulation {accumulation}, not {cfg.accumulation}"
        raise ValueError(f"total_batch_size {total} {fault}: leave one of the two out")
    cfg.accumulation = accumulation


def plan(cfg, first_step: int, last_step: int) -> Iterator[list[int]]:
    """The positions of each of this rank's micro-batches, from one step up to another."""
    size = cfg.batch_size
    for number in range(first_step * cfg.accumulation, last_step * cfg.accumulation):
        start = (number * dist.world_size() + dist.rank()) * size
        yield list(range(start, start + size))


def describe(step: int, micro_batches: list[dict]) -> str:
    """A step and its samples, for messages."""
    names = [name for batch in micro_batches for name in sample_names(batch)]
    return f"step {step}, samples {', '.join(dict.fromkeys(names))}"


def sample_names(batch: dict) -> list[str]:
    """Where the samples of a batch are on disk, if their data set says so."""
    for key in ("path", "name", "sequence"):
        if isinstance(batch.get(key), list):
            return [str(name) for name in batch[key]]
    return [f"at position {position}" for position in batch["position"].tolist()]


# ------------------------------------------------------------------------------ bad samples


class Unreadable(dist.Failure):
    """No attempt at a sample has succeeded."""


@dataclass
class Guarded:
    """Data set over read(key, attempt) -> dict of arrays. A sample that cannot be read is replaced
    by that of the next attempt, for which `read` chooses another item. The result gains "position"
    and "bad", the reasons of the failed attempts. Failure when all of `max_tries` fail.
    """

    read: Callable[..., dict]
    max_tries: int = 10

    def __getitem__(self, key) -> dict:
        position = key[0] if isinstance(key, tuple) else key
        bad = []
        last_error = None
        for attempt in range(self.max_tries):
            try:
                return {**self.read(key, attempt), "position": position, "bad": bad}
            except Exception as error:  # broken files raise anything; a bug fails everywhere
                bad.append(reason_of(error)[:500])
                last_error = error
        reasons = "; ".join(dict.fromkeys(bad))
        failed = f"sample {key}: {self.max_tries} attempts failed: {reasons}"
        raise Unreadable(failed) from last_error


class Batches:
    """The data of a training: next(batches) is the list of a step's micro-batches. plan: the keys
    of each. Seeds torch, names each bad sample once, and stops the run above `max_bad_fraction`.
    """

    def __init__(self, read: Callable[..., dict], plan: Iterable[list], step: int, cfg, log):
        if cfg.remote_cache:
            use_cache(cfg.remote_cache, cfg.remote_cache_gb)  # before workers are forked
        self.loader = loader(Guarded(read), plan, cfg.workers)
        self.next_step = step
        self.cfg = cfg
        self.log = log
        self.seen = 0
        self.bad = 0
        self.last_reason = ""
        self.named = set()

    def __next__(self) -> list[dict]:
        watch.at(self.next_step, "data")
        self.log.begin_step(self.next_step)
        start = time.perf_counter()
        batches = [next(self.loader) for _ in range(self.cfg.accumulation)]
        self.log.waited += time.perf_counter() - start
        for batch in batches:
            self.count(batch)
        watch.at(self.next_step, "train step")
        dist.seed_step(self.cfg.seed, self.next_step, dist.rank())
        self.next_step += 1
        return batches

    def count(self, batch: dict) -> None:
        """Failure above the fraction, once 100 samples were seen."""
        self.seen += len(batch["position"])
        for reason in batch["bad"]:
            self.bad += 1
            self.last_reason = reason
            if reason not in self.named:
                self.named.add(reason)
                self.log.warn(f"WARNING: bad sample replaced: {reason}")
        limit = self.cfg.max_bad_fraction
        if self.seen >= 100 and self.bad > limit * self.seen:
            counts = f"{self.bad} of {self.seen} samples were unreadable"
            last = f"the last: {self.last_reason}"
            raise dist.Failure(f"{counts}, max_bad_fraction is {limit:g}; {last}")

    def bad_samples(self) -> float:
        """How many there were on all ranks, all of which must call this."""
        return dist.all_sum({"bad": self.bad})["bad"]


# ------------------------------------------------------------------------------ loading


def to_device(batch: dict, device: torch.device) -> dict:
    """The tensors of a batch on the device; the copy goes on beside the host's work."""
    tensors = {name: value for name, value in batch.items() if isinstance(value, torch.Tensor)}
    return batch | {name: value.to(device, non_blocking=True) for name, value in tensors.items()}


def stack(samples: list[dict]) -> dict:
    """Collate: arrays and numbers become tensors, uint8 too, all else lists; "bad" is joined."""
    out = {}
    for key, first in samples[0].items():
        values = [sample[key] for sample in samples]
        if key == "bad":
            out[key] = [reason for reasons in values for reason in reasons]
        elif isinstance(first, np.ndarray | np.generic | int | float):
            shapes = {np.shape(value) for value in values}
            if len(shapes) > 1:
                raise ValueError(f"cannot batch '{key}' of shapes {sorted(shapes)}")
            out[key] = for_the_trainer(np.stack(values))
        else:
            out[key] = values
    return out


def for_the_trainer(array: np.ndarray) -> torch.Tensor | np.ndarray:
    """An array as a tensor. A worker puts it into shared memory right here: if its queue did, and
    /dev/shm were full, the batch would be dropped. Without room the array goes through the pipe.
    """
    tensor = torch.from_numpy(array)
    if get_worker_info() is None:
        return tensor
    try:
        return tensor.share_memory_()
    except RuntimeError:
        return array


def received(batch: dict) -> dict:
    """A batch in which what has come through the pipe is a tensor, too."""
    for name, value in batch.items():
        if isinstance(value, np.ndarray):
            batch[name] = torch.from_numpy(value)
            tell_once(
                "WARNING: /dev/shm is full, so batches take a slower way from the workers: enlarge"
                " it (docker run --shm-size 16g), or lower `workers`"
            )
    return batch


def loader(dataset, batches, workers: int):
    """Collated batches in the order of `batches`, lists of keys of `dataset`."""
    load = in_processes if system.CAN_FORK else in_threads
    return load(dataset, batches, workers)


def in_threads(dataset, batches, workers: int) -> Iterator[dict]:
    """`loader` where processes cannot be forked. Spawned ones would need all of a data set pickled;
    threads share it, and decoding releases the interpreter's lock.
    """
    load = lambda keys: stack([dataset[key] for key in keys])
    if not workers:
        yield from map(load, batches)
        return
    pool = ThreadPoolExecutor(workers)
    coming = deque()
    try:
        for keys in batches:
            coming.append(pool.submit(load, keys))
            if len(coming) > 2 * workers:  # as many ahead as a DataLoader has
                yield coming.popleft().result()
        while coming:
            yield coming.popleft().result()
    finally:
        pool.shutdown(wait=False, cancel_futures=True)


def in_processes(dataset, batches, workers: int) -> Iterator[dict]:
    """`loader` by PyTorch's DataLoader."""
    try:
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})  # the workers keep that
        try:
            iterator = iter(
                DataLoader(
                    dataset,
                    batch_sampler=batches,
                    collate_fn=stack,
                    num_workers=workers,
                    pin_memory=torch.cuda.is_available(),
                    generator=torch.Generator(),  # so the global one stays as it is
                    multiprocessing_context="fork" if workers else None,  # nothing is pickled
                    worker_init_fn=start_worker,
                )
            )
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})
        for worker in multiprocessing.active_children():  # for which SIGTERM is not enough
            worker._popen.terminate = worker._popen.kill  # type: ignore[attr-defined]
        # torch's handler raises wherever the trainer is, not here
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        yield from map(received, iterator)
    except Unreadable as error:  # of a worker, it has the whole traceback as its text
        raise dist.Failure(str(error).rpartition("Unreadable: ")[2].strip()) from error
    # A dead worker is found, or it is gone while a tensor is fetched from it
    except (RuntimeError, OSError, EOFError) as error:
        if not workers or "in DataLoader worker process" in str(error):  # raised by the data set
            raise
        raise dist.Failure(
            f"a data worker was killed ({error}); the memory or /dev/shm may be full: lower"
            f" `workers` (now {workers}). The same command resumes"
        ) from error


def start_worker(_) -> None:
    """One thread each, and a session of its own: stop signals are the trainer's business."""
    cv2.setNumThreads(0)
    torch.set_num_threads(1)
    system.keep_freed_memory()
    os.setsid()
