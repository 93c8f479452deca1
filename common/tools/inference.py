"""What the five infer.py share: options, skipping finished inputs, failures and the 3-D view.

If a prediction fails, infer.py reports the input, keeps any earlier results for it, and ends with
an error code. In a video, lbm saves the tracks computed so far, moge skips the failed frames, and
pi3 skips the failed chunk.
"""

import hashlib
import os
import signal
import sys
import threading
from argparse import ArgumentParser, Namespace
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

import torch
from tqdm import tqdm

from .. import dist, scope, system
from ..bars import progress_bar
from ..dist import exit_interrupted
from ..draw import show_points
from ..errors import in_one_line
from ..files.outputs import Item, Outputs, unstaged
from ..gpu import DEVICES
from ..memory import free_ram
from ..weights import INFER_NAMES

T = TypeVar("T")
_MOST_THREADS = 16  # more would wait for the GPU


@dataclass(eq=False, kw_only=True)
class Work:
    """An input on its way through reading, the network and writing. After a fault, the later steps
    pass it on. Each infer.py adds its own fields.
    """

    outputs: list[tuple[Outputs, Item]] = field(default_factory=list)  # those of --out come last
    lines: list[str] = field(default_factory=list)  # to print
    faults: list[str] = field(default_factory=list)


W = TypeVar("W", bound=Work)


def add_weights_options(parser: ArgumentParser, *aliases: str, onnx: str = "") -> None:
    """Adds --checkpoint, with its `aliases`, and --onnx. onnx: the end of that option's help."""
    add = parser.add_mutually_exclusive_group().add_argument
    add("--checkpoint", *aliases, default="base", help=INFER_NAMES)
    add("--onnx", help=f"run an ONNX file from export.py instead{onnx}")


def add_device_options(parser: ArgumentParser, amp: str | None, about: str = "") -> None:
    """Adds --device and --amp. amp: its default. about: that default in words, if it is None."""
    parser.add_argument("--device", help=DEVICES)
    words = f"mixed precision on a GPU, where on means fp16; default: {about or amp}"
    parser.add_argument("--amp", default=amp, choices=["off", "on", "bf16", "fp16"], help=words)


def count_threads(device: torch.device, bytes_each: float) -> int:
    """How many inputs to read, or to write, at a time. bytes_each: the memory that one takes.

    A GPU is many times as fast as a core that writes its results, so each spare core gets one.
    """
    if device.type == "cpu":  # the network needs the cores
        return 2
    ranks = int(os.environ.get("LOCAL_WORLD_SIZE", 1))
    fitting = free_ram() / ranks / max(2 * bytes_each, 1)  # for readers and writers
    return int(max(2, min(system.spare_cores(), fitting, _MOST_THREADS)))


def reported(done: Iterable[W], failed: list[str]) -> Iterator[W]:
    """Yields finished inputs, after printing their lines and adding their faults to `failed`."""
    for work in done:
        for line in work.lines:
            tqdm.write(unstaged(line))
        outputs, item = work.outputs[-1]
        failed += [outputs.with_earlier(item, unstaged(fault)) for fault in work.faults]
        yield work


def raise_failures(failed: Sequence[str], count: int, unit: str) -> None:
    """Ends a command with one error for those of its `count` inputs that have failed."""
    if failed:
        share = f"{len(failed)} of {count} {unit}s failed: " if count > 1 else ""
        raise ValueError(share + in_one_line(failed))


def progress(items: Iterable[T], title: str, total: int, unit: str) -> Iterator[T]:
    """Yields `items` with a progress bar. A log file gets a line every 30 seconds instead."""
    yield from progress_bar(items, title, total, unit=unit, leave=False, delay=1)


@contextmanager
def interruptible(line: str) -> Iterator[None]:
    """On Ctrl-C or SIGTERM (as sent by a job scheduler) in the block, prints `line` and exits."""
    if threading.current_thread() is not threading.main_thread():  # other threads get no signals
        yield
        return
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    except KeyboardInterrupt:
        print(f"interrupted: {line}", file=sys.stderr, flush=True)
        exit_interrupted(scope.current())
    finally:
        signal.signal(signal.SIGTERM, before)


def digest_of(
    args: Namespace, files: Iterable[str | Path | None], ignored: Sequence[str] = ()
) -> str:
    """Hashes the options, and the sizes and modification times of `files` (inputs and weights).

    The digest does not depend on how the paths of `files` are written.
    """
    ignored = ["out", "overwrite", "device", "checkpoint", "onnx", *ignored]
    options = {name: value for name, value in vars(args).items() if name not in ignored}
    digest = hashlib.sha256(repr(options).encode())
    for file in filter(None, files):
        version: tuple = (str(file),)  # the fallback for a URL
        with suppress(OSError):
            status = os.stat(file)
            version = (Path(file).resolve().parts[-2:], status.st_size, status.st_mtime_ns)
        digest.update(repr(version).encode())
    return digest.hexdigest()[:16]


def remaining(outputs: dict[T, list[tuple[Outputs, Item]]], unit: str) -> list[T]:
    """Returns the inputs that this rank has to process.

    If an interrupted call has finished some inputs, they are skipped. If all inputs are finished,
    all are processed again.
    outputs: {input: [(output folder, the input's files in it), ...]}.
    """
    is_done = lambda pairs: all(folder.is_done(item) for folder, item in pairs)
    left = [key for key, pairs in outputs.items() if not is_done(pairs)]
    if left and len(left) < len(outputs) and dist.is_main():
        done = f"{len(outputs) - len(left)} of {len(outputs)} {unit}s are done"
        print(f"resuming an earlier job: {done}", flush=True)
    dist.gather(None)  # barrier: no rank may write before all have checked the existing outputs
    mine = (left or list(outputs))[dist.rank() :: dist.world_size()]
    if not left:
        for key in mine:
            for folder, item in outputs[key]:
                folder.forget_job(item)
    return mine


def write_points(folder: str | Path, scenes: dict[str, tuple]) -> None:
    """Writes point clouds to `folder` for TensorBoard, and prints the command to view them.

    scenes: {tag: (points, colours, poses)}, see `show_points`. Each tag gets its own event file,
    which replaces that tag's previous file. Other logs in the folder are kept.
    """
    if not scenes:
        return
    from torch.utils.tensorboard import SummaryWriter  # takes a second to import

    outputs = Outputs(folder, "infer.py")
    for tag, scene in scenes.items():
        ending = f".{hashlib.sha256(os.fsencode(tag)).hexdigest()[:8]}.points"
        item = Item(f"points of {tag}", is_disposable=True)  # TensorBoard would show .set_aside/
        with outputs.staging(item) as stage, SummaryWriter(stage, filename_suffix=ending) as board:
            show_points(board, 0, tag, *scene)
    print(f"view the 3-D points with: {system.command('tensorboard', '--logdir', Path(folder))}")
