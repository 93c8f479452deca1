"""Code that differs between Linux, macOS and Windows. No other file checks the platform.

On macOS and Windows, the loader's workers are threads. They give the same batches as processes, but
do not pin memory. Memory checks assume that half of a Mac's RAM is free.
"""

import ctypes
import getpass
import io
import math
import os
import platform
import re
import shlex
import signal
import stat
import subprocess
import sys
import time
import warnings
from contextlib import suppress
from pathlib import Path, PurePath

try:
    import resource
except ImportError:  # Windows
    resource = None

IS_WINDOWS = sys.platform == "win32"
IS_NATIVE_LINUX = sys.platform == "linux" and "microsoft" not in platform.release().lower()
# macOS has fork, but its libraries may crash after one
CAN_FORK = sys.platform == "linux" and hasattr(signal, "pthread_sigmask")
LISTS_OPEN_FILES = os.path.isdir("/proc/self/fd")
# Signals on which a run saves and exits. submitit sends SIGUSR2; SIGBREAK is Ctrl-Break on Windows
_STOPPING = ("SIGTERM", "SIGUSR1", "SIGUSR2", "SIGBREAK")
STOP_SIGNALS = [each for each in signal.Signals if each.name in _STOPPING]
RETRIES = (0.1, 0.2, 0.5, 1, 2, 4)  # seconds to wait before each retry on a file that is in use


def cores() -> int:
    """The number of cores that this process may use."""
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def spare_cores() -> int:
    """This rank's share of the machine's cores, but for the one that feeds its GPU; at least 1."""
    return max(1, cores() // int(os.environ.get("LOCAL_WORLD_SIZE", 1)) - 1)


# ------------------------------------------------------------------------------ files


def open_files() -> set[tuple[str, str]]:
    """Returns (descriptor, target) for each file, socket and pipe that is open for reading.

    PyTorch's shared tensors are left out. The set is empty on systems without /proc/self/fd.
    """
    found = set()
    for number in os.listdir("/proc/self/fd") if LISTS_OPEN_FILES else ():
        link = f"/proc/self/fd/{number}"
        with suppress(OSError):  # already closed, like the descriptor that `listdir` used
            target = os.readlink(link)
            if os.lstat(link).st_mode & stat.S_IRUSR and not target.startswith("/dev/shm/torch_"):
                found.add((number, target))
    return found


def with_slashes(path: str | Path) -> str:
    """Returns `path` with forward slashes, as indexes and packed data sets use on every system."""
    return str(path).replace("\\", "/") if IS_WINDOWS else str(path)


def replace(source: str | Path, target: str | Path) -> None:
    """`os.replace`, with retries on Windows, where it fails while another program, such as a viewer
    or a virus scanner, has the file open.
    """
    for wait in RETRIES if IS_WINDOWS else ():
        try:
            return os.replace(source, target)
        except PermissionError:
            time.sleep(wait)
    os.replace(source, target)


def sync_folder(folder: Path) -> None:
    """Flushes a folder's directory entries to disk. Does nothing on Windows, which cannot."""
    if IS_WINDOWS:
        return
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def user() -> str:
    """Returns the current user's ID, or the user name on systems without IDs."""
    return str(os.getuid()) if hasattr(os, "getuid") else getpass.getuser()


# ------------------------------------------------------------------------------ terminals


def stop_signals() -> list[signal.Signals]:
    """Returns STOP_SIGNALS, plus SIGHUP if it exists and is not ignored (nohup ignores it)."""
    hang_up = getattr(signal, "SIGHUP", None)
    if hang_up is None or signal.getsignal(hang_up) == signal.SIG_IGN:
        return STOP_SIGNALS
    return [*STOP_SIGNALS, hang_up]


def print_any_letter() -> None:
    """Switches stdout and stderr to UTF-8 on Windows, so that any file name can be printed.

    There, pipes and files default to a code page of 256 characters.
    """
    if sys.platform == "win32":
        for stream in (sys.stdout, sys.stderr):
            if hasattr(stream, "reconfigure"):
                stream.reconfigure(encoding="utf-8", errors="backslashreplace")


def print_whole_lines() -> None:
    """Writes each line at once, so that those of several processes do not run into each other.

    torchrun starts `python -u`, where `print` writes its arguments and the line's end one by one.
    """
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(line_buffering=True, write_through=False)


# ------------------------------------------------------------------------------ memory


def peak_memory() -> float:
    """Returns the peak RAM use of this process, in bytes."""
    if sys.platform == "win32":
        counters = (ctypes.c_size_t * 9)()  # PROCESS_MEMORY_COUNTERS
        this_process = ctypes.c_void_p(-1)
        ctypes.windll.psapi.GetProcessMemoryInfo(this_process, counters, ctypes.sizeof(counters))
        return counters[1]  # PeakWorkingSetSize
    if resource is None:
        return math.nan
    unit = 1 if sys.platform == "darwin" else 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit


def free_main_memory() -> float:
    """Returns the free RAM in bytes on systems without /proc; inf if unknown."""
    if sys.platform == "win32":
        status = (ctypes.c_uint64 * 8)(64)  # MEMORYSTATUSEX, which begins with its size
        ctypes.windll.kernel32.GlobalMemoryStatusEx(status)
        return status[2]  # ullAvailPhys
    if sys.platform == "darwin":  # macOS keeps little RAM free but reclaims it: assume half
        return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2
    return math.inf


def address_limit() -> float:
    """Returns this process's virtual memory limit (`ulimit -v`) in bytes; inf if there is none."""
    if resource is None:
        return math.inf
    limit, _ = resource.getrlimit(resource.RLIMIT_AS)
    return math.inf if limit == resource.RLIM_INFINITY else limit


def keep_freed_memory() -> None:
    """Stops glibc's malloc from returning freed memory to the operating system.

    Returning it costs a sixth of moge's step time on a CPU, and a tenth of its data loading time.
    """
    if sys.platform == "linux" and platform.libc_ver()[0] == "glibc":
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(-4, 0)  # M_MMAP_MAX: large blocks come from the heap, too
        mallopt(-1, -1)  # M_TRIM_THRESHOLD: never


# ------------------------------------------------------------------------------ commands


def command(*words: object) -> str:
    """Joins `words` into one command line, quoting each where the shell needs it.

    Pass local paths as `Path`: one that starts with a dash gets `./`, so that it is not taken for
    an option. Placeholders are plain capitals, such as OUT.
    """
    is_dashed = lambda word: isinstance(word, PurePath) and str(word).startswith("-")
    texts = [f"./{word}" if is_dashed(word) else str(word) for word in words]
    return subprocess.list2cmdline(texts) if IS_WINDOWS else shlex.join(texts)


# ------------------------------------------------------------------------------ libraries

# {module: (library name, minimum version)}, as in requirements.txt
FLOOR = {"torch": ("PyTorch", "2.6"), "numpy": ("NumPy", "1.26"), "cv2": ("OpenCV", "4.10")}
_OPENCV = (
    "opencv-python opencv-python-headless opencv-contrib-python opencv-contrib-python-headless"
)


def is_older(version: str, needed: str) -> bool:
    """Whether `version` < `needed`, by major and minor number: 2.6.0a0+nv25.1 counts as 2.6."""
    numbers = lambda text: [int(number) for number in re.findall(r"\d+", text)[:2]]
    return numbers(version) < numbers(needed)


def too_old() -> str:
    """Returns an error message for the imported libraries that are too old, or "" if none is."""
    faults = []
    for module, (name, needed) in FLOOR.items():
        library = sys.modules.get(module)
        if library and is_older(library.__version__, needed):
            faults.append(f"{name} {needed} or newer is required, found {library.__version__}")
    remedy = "pip install -r requirements.txt"
    if any(fault.startswith("OpenCV") for fault in faults):  # its packages overwrite each other
        remedy = f"pip uninstall -y {_OPENCV} && {remedy}"
    return f"{'; '.join(faults)}: {remedy}" if faults else ""


def check_at_import() -> None:
    """Exits if a library is too old, before a script's imports fail with a less clear error.

    Programs other than this project's scripts only get a warning.
    """
    fault = too_old()
    if not fault:
        return
    if Path(__file__).resolve().parents[1] in Path(sys.argv[0]).resolve().parent.parents:
        print(f"error: {fault}", file=sys.stderr)
        sys.exit(2)
    warnings.warn(fault, stacklevel=2)
