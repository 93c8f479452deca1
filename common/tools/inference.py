"""Code shared by the five infer.py scripts: option warnings, progress, and resuming inference.

If a prediction fails, infer.py reports the input, keeps any earlier results for it, and ends with
an error code. In a video, lbm saves the tracks computed so far, moge skips the failed frames, and
pi3 skips the failed chunk.
"""

import hashlib
import os
import signal
import sys
import threading
from argparse import Namespace
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

import torch

from .. import dist, scope, system
from ..bars import progress_bar
from ..dist import exit_interrupted
from ..draw import show_points
from ..files.outputs import Item, Outputs

T = TypeVar("T")


def tell_unused(unused: dict[str, str], where: str = "") -> None:
    """Prints a line for each command-line option that has no effect. unused: {option: reason}."""
    for option in (word.partition("=")[0] for word in sys.argv):
        if option in unused and dist.is_main():
            print(f"{option} has no effect{where}: {unused[option]}")


def unused_amp(args: Namespace, device: torch.device) -> dict[str, str]:
    if args.amp == "off" or (device.type == "cuda" and not args.onnx):
        return {}
    return dict.fromkeys(("--amp", "--fp16"), "16-bit precision needs --checkpoint and a CUDA GPU")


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
    except KeyboardInterrupt as error:  # `naming_earlier` may have given it a message
        print(f"interrupted: {line}{error}", file=sys.stderr, flush=True)
        exit_interrupted(scope.current())
    finally:
        signal.signal(signal.SIGTERM, before)


def about_unfinished(outputs: Iterable[tuple[Outputs, Item]]) -> str:
    """Returns a note for the Ctrl-C message if any input has results from an earlier run, or ""."""
    has_earlier = any(folder.files_of(item) for folder, item in outputs)
    return "; unfinished inputs keep the results of an earlier run" if has_earlier else ""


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


def job_of(args: Namespace, files: Iterable[str | Path], ignored: Sequence[str] = ()) -> str:
    """Returns one hash of the options and all `files`, as earlier versions stored with results.

    It lets a rerun recognize the results of those versions, see `Outputs.former_jobs`.
    """
    ignored = ["out", "overwrite", "device", *ignored]
    options = {name: value for name, value in vars(args).items() if name not in ignored}
    digest = hashlib.sha256(repr(options).encode())
    for file in files:
        status = os.stat(file) if os.path.exists(file) else None
        digest.update(repr((str(file), status and (status.st_size, status.st_mtime_ns))).encode())
    return digest.hexdigest()[:16]


def remaining(outputs: dict[T, list[tuple[Outputs, Item]]], unit: str) -> list[T]:
    """Returns the inputs that this rank has to process.

    If an interrupted call has finished some inputs, they are skipped. If all inputs are finished,
    all are processed again.
    outputs: {input: [(output folder, the input's files in it), ...]}.
    """
    is_done = lambda pairs: all(folder.progress(item) == "done" for folder, item in pairs)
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

    # Overwriting is safe, as only this function writes such file names. The names contain a
    # timestamp, so replacing a file means deleting the old one.
    outputs = Outputs(folder, "infer.py", overwrite=True, say=lambda line: None)
    for tag, scene in scenes.items():
        ending = f".{hashlib.sha256(os.fsencode(tag)).hexdigest()[:8]}.points"
        item = Item(f"points of {tag}", (), [f"events.out.*{ending}"], is_disposable=True)
        with outputs.staging(item) as stage, SummaryWriter(stage, filename_suffix=ending) as board:
            show_points(board, 0, tag, *scene)

    # Earlier versions wrote all tags into one file
    former = Item("points", unrecorded=partial(_unrecorded_points, Path(folder)))
    content = b"".join(Path(folder, name).read_bytes() for name in outputs.files_of(former))
    if any(os.fsencode(f"{tag}_VERTEX") in content for tag in scenes):
        Outputs(folder, "infer.py").remove(former)  # it says what it sets aside
    print(f"view the 3-D points with: {system.command('tensorboard', '--logdir', Path(folder))}")


def _unrecorded_points(folder: Path) -> Iterator[str]:
    """Yields the event files in `folder` that begin with a point cloud. Training logs never do."""
    for path in folder.glob("events.out.*"):
        with open(path, "rb") as file:
            if path.suffix != ".points" and b"_VERTEX" in file.read(512):
                yield path.name
