"""Runs the parts: side by side while they prepare and check, and one at a time while timed."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from .turns import Result

ROOT = Path(__file__).resolve().parents[2]
PREPARING = 0.62  # the share of the remaining time that a part may take before its turn
_TURN = 0.15  # the share of all time that a turn may take
_NO_MEMORY = re.compile(r"OutOfMemoryError|CUDA.* out of memory|CU[A-Z]+_STATUS_\w*ALLOC\w*_FAILED")


Part = list[str]  # the words after `python`


class Machine(NamedTuple):
    at_once: int  # parts that may be started and not finished
    card_gib: int  # the GPU memory that they may reserve
    is_small: bool


@dataclass
class _Running:
    process: subprocess.Popen
    folder: Path
    scratch: Path
    begin: float
    limit: float  # when it counts as hanging
    turn: float | None = None  # when it was given

    def is_waiting(self) -> bool:
        return self.turn is None and (self.folder / "waiting").exists()

    def is_busy(self) -> bool:
        return not self.is_waiting() and not (self.folder / "done").exists()


def run(
    parts: dict[str, Part], out: Path, seconds: float, machine: Machine
) -> Iterator[tuple[str, Result]]:
    """Yields each part's name and result when it ends. After `seconds`, no process is left."""
    deadline = time.monotonic() + seconds
    queue = dict(parts)
    running: dict[str, _Running] = {}
    with tempfile.TemporaryDirectory() as scratch:
        try:
            while (queue or running) and time.monotonic() < deadline:
                for name, it in list(running.items()):
                    is_late = not it.is_waiting() and time.monotonic() > it.limit
                    if it.process.poll() is not None or is_late:
                        yield name, _finish(running.pop(name))
                for name in _startable(queue, running, machine.at_once):
                    place = re.sub(r"\W+", "_", name)
                    folders = out / place, Path(scratch, place)
                    limit = PREPARING * (deadline - time.monotonic())
                    running[name] = _start(queue.pop(name), *folders, limit, machine)
                _pass_turn(running, _TURN * seconds)
                time.sleep(0.05)
            for name in list(running):
                yield name, _finish(running.pop(name))
        finally:
            for it in running.values():
                _finish(it)


def _startable(queue: dict[str, Part], running: dict[str, _Running], at_once: int) -> list[str]:
    if any(it.turn for it in running.values()):  # all that wait are timed before more parts start
        return []
    return list(queue)[: at_once - len(running)]


def _pass_turn(running: dict[str, _Running], seconds: float) -> None:
    waiting = [it for it in running.values() if it.is_waiting()]
    if waiting and not any(it.is_busy() for it in running.values()):
        first = waiting[0]
        first.turn = time.monotonic()
        first.limit = first.turn + seconds
        assert first.process.stdin
        with suppress(BrokenPipeError):  # it was killed while it waited
            first.process.stdin.write(b"\n")


def _start(part: Part, folder: Path, scratch: Path, seconds: float, machine: Machine) -> _Running:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    scratch.mkdir()
    variables = {"OMP_NUM_THREADS": "2", "TORCHINDUCTOR_COMPILE_THREADS": "4", **os.environ}
    variables |= {"PYTHONUNBUFFERED": "1", "PYTHONDONTWRITEBYTECODE": "", "HF_HUB_OFFLINE": "1"}
    variables |= {"PART_FOLDER": str(folder), "PART_SCRATCH": str(scratch)}
    variables["PART_CARD_GIB"] = str(machine.card_gib)
    variables["PART_IS_SMALL"] = str(int(machine.is_small))
    with open(folder / "output.txt", "wb") as output:
        process = subprocess.Popen(
            [sys.executable, *part],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=subprocess.STDOUT,
            cwd=ROOT,
            env=variables,
            start_new_session=True,
        )
    now = time.monotonic()
    return _Running(process, folder, scratch, now, now + seconds)


def _finish(it: _Running) -> Result:
    """Ends a part's processes, and returns its result."""
    code = it.process.poll()
    kill_marked("PART_SCRATCH", str(it.scratch))
    it.process.kill()
    it.process.communicate()
    shutil.rmtree(it.scratch, ignore_errors=True)
    now = time.monotonic()
    times = {"part_s": now - it.begin} | ({"turn_s": now - it.turn} if it.turn else {})
    file = it.folder / "result.json"
    result = json.loads(file.read_text(encoding="utf-8")) if file.exists() else {}
    if code == 0 and result:
        return result | times
    if code is not None:
        output = (it.folder / "output.txt").read_text(encoding="utf-8", errors="replace")
        error = reason_of(output, code)
    elif it.is_waiting():
        error = "no time was left to time it"
    else:
        error = f"it hangs, or had too little time: ended after {now - it.begin:.0f} s"
    return {"error": error} | result | times  # a wrong result tells more


def kill_marked(name: str, value: str) -> None:
    """Kills the processes that have inherited this variable. A process group would not do:
    torchrun's workers leave it.
    """
    while pids := _marked(os.fsencode(f"{name}={value}")):  # they may still multiply
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.01)


def _marked(variable: bytes) -> list[int]:
    pids = []
    for file in Path("/proc").glob("[0-9]*/environ"):
        with suppress(OSError):  # it is gone, or another user's
            if variable in file.read_bytes().split(b"\0"):
                pids.append(int(file.parent.name))
    return pids


def reason_of(output: str, code: int) -> str:
    """Why a command failed: its last error, which CUDA follows with hints, or its last line."""
    if code < 0:
        return f"killed by signal {-code}"
    errors = re.findall(
        r"(?m)^(?:\[rank\d+\]: )?((?:\w[\w.]*(?:Error|Exception)\b|error:).*)", output
    )
    errors = [line for line in errors if "ChildFailedError" not in line]  # torchrun's own
    reason = (errors or output.strip().splitlines() or ["no output"])[-1][:200]
    return "it does not fit this card" if _NO_MEMORY.search(reason) else reason
