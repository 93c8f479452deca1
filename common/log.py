"""What a run prints, and its logs: log.txt, metrics.jsonl, TensorBoard and images.

Nothing is written before `begin`: a command that fails early leaves nothing.
"""

import errno
import functools
import json
import os
import re
import socket
import stat
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TextIO

import torch
from torch import Tensor
from tqdm import tqdm

from . import config, dist, forks, system  # pyright: ignore - forks.py is in compat/
from .draw import show_points
from .files.disk import write_whole
from .files.images import write_image

# Released versions had these here
from .aside import keep_config  # noqa: F401
from .draw import MAX_POINTS, camera_lines, write_points  # noqa: F401
from .forks import decide_by_config  # noqa: F401

_APPENDING = threading.RLock()  # the thread that writes checkpoints logs, too


def on_main_rank(write):
    """A method for the main rank alone. A full disk does not end the run."""

    @functools.wraps(write)
    def method(self, *args):
        if self.main:
            with self.writing():
                write(self, *args)

    return method


class Logger:
    """Writes on the main rank, but for `warn`. `step` writes the means of what `add` has taken."""

    # For copies of a train.py without `Run`
    start = forks.start_log
    open = forks.open_log

    def __init__(self, workspace, main: bool | None = None):
        self.folder = Path(workspace)
        self.main = dist.is_main() if main is None else main
        self.started = False
        self.failed = False
        self.early_lines = []
        self.lock: Any = None  # an open file, see `lock`
        self.board: Any = None  # TensorBoard
        self.bar = None
        self.waited = 0.0  # seconds for data since the last log line
        # (2,) float64 for each name: sum and number of finite entries
        self.window: dict[str, Tensor] = {}
        # What a full disk has refused is written later: text by file name, and TensorBoard's points
        self._unwritten: dict[str, str] = {}
        self._unplotted: list[tuple[str, float, int]] = []

    # ------------------------------------------------------------------------------ files

    def begin(
        self,
        cfg: dict,
        model: torch.nn.Module,
        samples: int,
        step: int,
        last_step: int,
        only_reports: bool = False,
    ) -> None:
        """Open the logs, after `take_folder` and once config.yaml is there. samples: the total
        batch size. only_reports: `cfg` is not what the run was trained with, so HPARAMS omits it.
        """
        self.samples = samples
        self.first_step = self.seen_step = step
        self.last_step = last_step
        if self.main:
            self._open(cfg, model, {} if only_reports else rates(cfg) | config.changes(cfg))
        self.began = self.seen_time = time.perf_counter()
        self.printed = 0.0  # seconds from the first step to the last line about one

    @contextmanager
    def writing(self) -> Iterator[None]:
        """A block that writes logs or images. A full disk is reported once, and ends no run."""
        try:
            yield
        except OSError as error:
            if not self.failed:
                self.failed = True
                line = f"ERROR: cannot log in {self.folder}: {error}; training continues"
                _print(line, sys.stderr)

    def take_folder(self) -> None:
        """Lock the workspace against other runs."""
        try:
            self.lock = self.lock or lock(self.folder)
        except OSError as error:
            fault = f"cannot append to {self.folder / 'log.txt'} ({error})"
            raise OSError(f"{fault}: choose a workspace on another disk") from None

    def _open(self, cfg: dict, model: torch.nn.Module, hparams: dict) -> None:
        """Write the lines so far, and note what is about to happen."""
        try:
            self.started = True
            for line in self.early_lines:
                self.write_line(line)
        except OSError as error:
            fault = f"cannot append to {self.folder / 'log.txt'} ({error})"
            raise OSError(f"{fault}: choose a workspace on another disk") from None
        self.open_board((self.folder / "config.yaml").read_text(encoding="utf-8"), hparams)
        if sys.stderr.isatty():
            self.bar = tqdm(total=self.last_step, initial=self.first_step, dynamic_ncols=True)

        trained = sum(p.numel() for p in model.parameters() if p.requires_grad) / 1e6
        frozen = sum(p.numel() for p in model.parameters()) / 1e6 - trained
        device = next(model.parameters()).device
        others = f", {frozen:.2f} million are frozen" if frozen >= 0.01 else ""
        self.text(f"training {trained:.2f} million parameters on {device}{others}")
        steps = f"steps {self.first_step} to {self.last_step}, each of {self.samples} samples"
        if self.samples > cfg.batch_size:
            processes = f"{dist.world_size()} processes"
            steps += f" ({cfg.batch_size} a batch x {processes} x {cfg.accumulation} batches)"
        self.text(steps)

    def open_board(self, text: str, changed: dict) -> None:
        """Drop what an interrupted run has logged after the first step, and open TensorBoard, with
        the config as a text, and `changed`, if there is any, in the HPARAMS tab.
        """
        from torch.utils.tensorboard import SummaryWriter, summary  # takes a second to import

        step = self.first_step + 1 if self.first_step else 0
        path = self.folder / "metrics.jsonl"
        kept = []
        if path.exists():
            for line in path.read_text(encoding="utf-8").splitlines(True):
                with suppress(ValueError):  # cut short
                    if json.loads(line)["step"] < step:
                        kept.append(line)
        write_whole(path, ["".join(kept).encode()])
        self.board = SummaryWriter(self.folder / "tb", purge_step=step)
        self.board.add_text("config", f"```yaml\n{text}```", self.first_step)
        # Without the list of all settings, which TensorBoard would take from one run for all
        for part in summary.hparams(changed, {})[1:] if changed else []:
            self.board.file_writer.add_summary(part)

    @on_main_rank
    def scalars(self, step: int, values: dict[str, float]) -> None:
        """One line of metrics.jsonl and one TensorBoard point for each tag."""
        row = {"step": step} | {tag: float(value) for tag, value in values.items()}
        self._unplotted += [(tag, row[tag], step) for tag in values]
        self._append("metrics.jsonl", json.dumps(row) + "\n")
        self._plot()

    def _plot(self) -> None:
        with self._working_board() as board:
            for point in self._unplotted:
                board.add_scalar(*point)
        self._unplotted = []

    @contextmanager
    def _working_board(self) -> Iterator[Any]:
        """`board`, flushed after the block. A SummaryWriter never recovers from a failed write, so
        a new one takes its place once there is room.
        """
        try:
            self.board.flush()
        except OSError:
            with tempfile.TemporaryFile(dir=self.folder) as probe:
                probe.write(bytes(2**16))  # or each attempt would leave an empty event file
            self.board = type(self.board)(self.folder / "tb")
        yield self.board
        self.board.flush()

    def _append(self, name: str, lines: str) -> None:
        """Append to a file of the workspace. After an OSError the next call writes these, too."""
        with _APPENDING:
            self._unwritten[name] = self._unwritten.get(name, "") + lines
            _append_whole(self.folder / name, self._unwritten[name])
            del self._unwritten[name]

    @on_main_rank
    def image(self, step: int, tag: str, rgb) -> None:
        """rgb: (H, W, 3) uint8, to TensorBoard and vis/step_{step:08d}/{tag}.png."""
        write_image(self.folder / "vis" / f"step_{step:08d}" / f"{tag.replace('/', '_')}.png", rgb)
        with self._working_board() as board:
            board.add_image(tag, rgb, step, dataformats="HWC")

    @on_main_rank
    def points(self, step: int, tag: str, points, colours, poses) -> None:
        """A point cloud and cameras to TensorBoard's 3-D view; see `show_points`."""
        with self._working_board() as board:
            show_points(board, step, tag, points, colours, poses)

    @on_main_rank
    def markdown(self, step: int, tag: str, text: str) -> None:
        """A text to TensorBoard's TEXT tab."""
        with self._working_board() as board:
            board.add_text(tag, text, step)

    @on_main_rank
    def text(self, line: str) -> None:
        """One line to the screen, above a progress bar, and to log.txt."""
        _print(line, sys.stdout)
        if self.started:
            self.write_line(line)
        else:
            self.early_lines.append(line)

    def write_line(self, line: str) -> None:
        self._append("log.txt", f"{time.strftime('%F %T')} {line}\n")

    def warn(self, line: str) -> None:
        """One line from whichever rank has something to report."""
        line = f"rank {dist.rank()}: {line}"
        _print(line, sys.stdout)
        with suppress(OSError):
            self.write_line(line)

    @on_main_rank
    def finish(self) -> None:
        """Close the files and say where to look."""
        if self.bar:
            self.bar.close()
        if self.board:
            with self.writing():
                self._append("metrics.jsonl", "")
                self._plot()
                self.board.close()
            self.text(f"curves and images: tensorboard --logdir {system.quote(self.folder)}")

    # ------------------------------------------------------------------------------ means

    def add(self, values: dict[str, Tensor]) -> None:
        """Take the values of a step, tensors of any shape, without entries that are not finite."""
        for name, value in values.items():
            value = value.detach().double()
            finite = value.nan_to_num(0.0, 0.0, 0.0)
            pair = torch.stack([finite.sum(), (finite == value).sum()])
            if name in self.window:
                pair = pair + self.window[name].to(pair.device)
            self.window[name] = pair

    def means(self) -> dict[str, float]:
        """The means of finite entries since the last call, over steps and ranks. All call it."""
        names = sorted({name for own in dist.gather(list(self.window)) for name in own})
        none = torch.zeros(2, dtype=torch.float64)
        pairs = [self.window.get(name, none).cpu() for name in names]
        self.window = {}
        sums = dist.reduce(torch.stack(pairs)).tolist() if pairs else []
        return {name: total / n for name, (total, n) in zip(names, sums, strict=True) if n}

    def state_dict(self) -> dict:
        """Each rank's sums since the last log line, for a checkpoint. Every rank takes part."""
        return {"window": dist.gather({name: pair.tolist() for name, pair in self.window.items()})}

    def load_state_dict(self, state: dict) -> None:
        """Take the sums up again, all of them on the first rank: there may be more or fewer now."""
        for sums in state["window"] if dist.is_main() else []:
            for name, pair in sums.items():
                pair = torch.tensor(pair, dtype=torch.float64)
                self.window[name] = self.window.get(name, 0) + pair

    # ------------------------------------------------------------------------------ progress

    def begin_step(self, step: int) -> None:
        """Move the bar. Without one, print the speed after 5 seconds without a line, or after a
        twentieth of the time so far if that is longer.
        """
        if step == self.first_step:  # a validation before it does not count
            self.began = self.seen_time = time.perf_counter()
        seconds = time.perf_counter() - self.began
        if self.bar:
            self.bar.update(step - self.bar.n)
        elif step > self.first_step and seconds - self.printed > max(5, seconds / 20):
            self.print_step(step, f"{seconds / (step - self.first_step):.2g} s a step")

    def step(self, step: int, state, batches) -> None:
        """Log means, rates, speed and memory. All ranks call it; their weights must agree."""
        dist.check_drift(state.model, step)
        means = self.means()
        now = time.perf_counter()
        steps = step - self.seen_step
        span = now - self.seen_time
        peak_gb = system.peak_memory() / 1e9
        if torch.cuda.is_available():
            peak_gb = torch.cuda.max_memory_allocated() / 1e9
        speed = self.samples * steps / span
        values = {
            "train/skipped": state.guard.skipped,
            "train/bad_samples": batches.bad_samples(),
            "time/step": span / steps,
            "time/data": self.waited / steps,
            "time/samples_per_s": speed,
            "mem/peak_gb": peak_gb,
        }
        groups = state.optimizer.param_groups
        for i, group in enumerate(groups):
            name = group.get("name", i or "")  # of the part that has a rate of its own
            values[f"train/lr_{name}" if name else "train/lr"] = group["lr"]
        self.scalars(step, means | values)

        loss = means.get("loss/loss", float("nan"))
        text = f"loss {loss:.4g}  lr {groups[0]['lr']:.3g}  {speed:.3g} samples/s"
        text += f"  waits for data {self.waited / span:.0%}  {peak_gb:.2f} GB"
        if self.bar:
            self.bar.set_postfix_str(text, refresh=False)
            self.bar.update(step - self.bar.n)
        else:
            self.print_step(step, text)
        self.seen_step, self.seen_time, self.waited = step, now, 0.0

    def print_step(self, step: int, text: str) -> None:
        """A line about a step, with the time that is left, judging by the steps so far."""
        self.printed = time.perf_counter() - self.began
        pace = self.printed / (step - self.first_step)
        left = tqdm.format_interval(pace * (self.last_step - step))
        self.text(f"step {step}/{self.last_step}  {text}  left {left}")


def _print(line: str, stream: TextIO) -> None:
    """Print above a progress bar, if the stream takes it. Once its terminal or pipe is closed, a
    stream is sent to the null device: other prints would raise, and Python would exit with 120.
    """
    try:
        tqdm.write(line, file=stream)
        stream.flush()
    except OSError as error:
        with suppress(OSError), open(os.devnull, "wb") as null:
            closed = os.fstat(stream.fileno())
            if stat.S_ISREG(closed.st_mode) or error.errno == errno.EAGAIN:  # these may recover
                return
            for descriptor in (1, 2):
                if os.path.samestat(closed, os.fstat(descriptor)):
                    os.dup2(null.fileno(), descriptor)


def _append_whole(path: Path, text: str) -> None:
    """Append all of a text to a file, or none of it and raise OSError."""
    content = text.encode(errors="backslashreplace")  # a file's name need not be UTF-8
    with open(path, "ab", buffering=0) as file:
        written = file.write(content)
        if written < len(content):
            file.truncate(file.tell() - written)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))


def rates(cfg: dict) -> dict[str, float]:
    """{dotted key: value} of the learning rates in a config."""
    leaves = config.flatten(cfg, lists=True)
    keys = [key for key in leaves if re.fullmatch(r"(.*[._])?lr", key)]
    return {key: leaves[key] for key in keys if isinstance(leaves[key], int | float)}


def due(step: int, every: int | None) -> bool:
    """Whether what happens every so many steps happens after this one; 0 or None: never."""
    return bool(every) and step % every == 0


def warn_if_short(log: Logger, rate_at: Callable[[int], float], last_step: int) -> None:
    """Warn where the learning rate still rises when the run ends."""
    if rate_at(last_step - 1) < rate_at(last_step):
        ends = f"the run ends after {last_step} steps in its warm-up"
        log.text(f"WARNING: {ends}, before the learning rate reaches its peak")


def lock(folder: Path):
    """Take the folder for this process; ValueError naming the host and process that hold it. Keep
    the file that is returned: the lock ends with it or the process; no worker inherits it.
    """
    folder.mkdir(parents=True, exist_ok=True)
    file = open(folder / "lock", "a+", encoding="utf-8", errors="replace")  # noqa: SIM115
    try:
        system.lock_file(file)
    except (BlockingIOError, PermissionError):
        file.seek(0)
        holder = f"{folder} is in use by another run ({file.read()})"
        raise ValueError(f"{holder}: stop it or choose another workspace") from None
    except OSError as error:
        print(f"WARNING: {folder} is not locked: {error}", file=sys.stderr)  # by its file system
    file.seek(0)
    if file.read(5) not in ("", "host "):
        file.close()
        fault = f"{folder / 'lock'} was not written by a run"
        raise ValueError(f"{fault}: rename it, or choose another workspace")
    file.seek(0)
    file.truncate()
    print(f"host {socket.gethostname()} pid {os.getpid()}", end="", file=file, flush=True)
    return file
