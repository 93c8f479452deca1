"""What this machine offers the tests: cores, memory, a GPU, a C compiler and git."""

import ctypes
import math
import os
import platform
import shutil
import subprocess
from pathlib import Path

from common import memory

ROOT = Path(__file__).resolve().parents[2]
MOST_PROCESSES = 8
BYTES_PER_PROCESS = 4 * 2**30  # a test process with its children; one alone has peaked at 2.7 GB


def processes() -> int:
    """How many test processes fit the cores and the free memory, also in a container."""
    fitting = min(cores(), memory.free_ram() / BYTES_PER_PROCESS, MOST_PROCESSES)
    return max(1, round(fitting))


def cores() -> float:
    """Those that this process may use, or the CPU quota of its control groups if that is less."""
    count = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    folders = [*memory.control_groups(), Path("/sys/fs/cgroup"), Path("/sys/fs/cgroup/cpu")]
    return min(count or 1, *map(quota, folders))


def quota(folder: Path) -> float:
    """The cores that a control group of version 2 or 1 allows."""
    words = memory._text_of(folder / "cpu.max").split()
    words = words or [
        memory._text_of(folder / f"cpu.cfs_{name}_us") for name in ("quota", "period")
    ]
    is_limited = words[0].strip().isdigit()  # else "max", -1 or no file
    return int(words[0]) / int(words[1]) if is_limited else math.inf


def hide_gpu() -> bool:
    """Keep this process and its children off the GPU, a simulated one too. Returns whether NVIDIA's
    driver is installed and was not hidden already.
    """
    was_hidden = os.environ.get("CUDA_VISIBLE_DEVICES") == ""
    os.environ["CUDA_VISIBLE_DEVICES"] = ""
    if os.environ.pop("IMAGINED_CUDA", None):  # pytest itself runs on the simulated GPU
        paths = os.environ.get("PYTHONPATH", "").split(":")
        os.environ["PYTHONPATH"] = ":".join(it for it in paths if Path(it).name != "pretended")
    try:
        ctypes.CDLL("libcuda.so.1")  # loading the driver does not start it
    except OSError:
        return False
    return not was_hidden


def refresh_git_index() -> None:
    """Every training logs `git status`, without updating the index. In a fresh clone, each of those
    calls would read all files that are as recent as the index.
    """
    if shutil.which("git"):
        subprocess.run(["git", "status", "-uno"], cwd=ROOT, capture_output=True)


def missing_tool(failure: str) -> str:
    """What this machine lacks, if that explains the text of a test's failure; else ""."""
    has_compiler = shutil.which("cc") and shutil.which("g++")
    if not has_compiler and ("C compiler" in failure or "C++ compiler" in failure):
        return "needs a C and C++ compiler: install gcc and g++"
    if "simulated with the CUDA build" in failure:
        return "needs the CUDA build of PyTorch: see docs/installation.md"
    if "needs glibc" in failure and platform.libc_ver()[0] != "glibc":
        return "needs glibc, whose malloc it checks"
    uses_git = "'git'" in failure or "git: command not found" in failure
    if uses_git and not shutil.which("git"):
        return "needs git: install it"
    if uses_git and not (ROOT / ".git").exists():
        return "needs a git clone of the repository, not a ZIP download"
    return ""
