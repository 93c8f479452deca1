"""Runs this project's scripts for a part, and reads what a training logs."""

import json
import math
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from .processes import reason_of

TORCHRUN = ["-m", "torch.distributed.run", "--standalone", "--nproc_per_node", "1"]


def start(words: Sequence[object], log: Path) -> subprocess.Popen:
    """Starts Python with these words. Its output goes to `log`."""
    print("python", *words, flush=True)
    with open(log, "wb") as file:
        command = [sys.executable, *map(str, words)]
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file)


def finish(process: subprocess.Popen, log: Path) -> str:
    """Waits for a process, and returns its output. If it has failed, so does the part."""
    code = process.wait()
    output = log.read_text(encoding="utf-8", errors="replace")
    if code:
        sys.exit(f"error: {log.stem}: {reason_of(output, code)}")
    return output


def run(words: Sequence[object], log: Path) -> str:
    return finish(start(words, log), log)


def wait_for_steps(process: subprocess.Popen, workspace: Path, count: int) -> None:
    """Waits until a training has logged so many steps, or has ended."""
    while len(losses(workspace)) < count and process.poll() is None:
        time.sleep(0.05)


def logged(workspace: Path) -> list[dict]:
    """The complete rows of metrics.jsonl that have a training loss."""
    file = workspace / "metrics.jsonl"
    lines = file.read_text(encoding="utf-8").splitlines() if file.exists() else []
    rows = [json.loads(line) for line in lines if line.endswith("}")]
    return [row for row in rows if "loss/loss" in row or "loss_max" in row]


def losses(workspace: Path) -> list[tuple[int, float]]:
    """(step, loss) of each logged row; NaN if the loss of any of its batches was not finite."""
    found = []
    for row in logged(workspace):
        values = row.get("loss/loss"), row.get("loss_max", 0.0)  # the first: of the finite ones
        is_finite = all(it is not None and math.isfinite(it) for it in values)
        found.append((row["step"], values[0] if is_finite else math.nan))
    return found
