"""What differs between Linux, macOS and Windows. No other file asks which of them it runs on."""

import ctypes
import getpass
import math
import os
import platform
import shlex
import signal
import stat
import subprocess
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import IO

try:
    import fcntl
    import resource
except ImportError:  # Windows
    fcntl = resource = None
if sys.platform == "win32":
    import msvcrt

IS_WINDOWS = sys.platform == "win32"
IS_NATIVE_LINUX = sys.platform == "linux" and "microsoft" not in platform.release().lower()
# macOS has fork, but its libraries may crash after one
CAN_FORK = sys.platform == "linux" and hasattr(signal, "pthread_sigmask")
LISTS_OPEN_FILES = os.path.isdir("/proc/self/fd")
# A training saves and ends on these. SIGBREAK is Ctrl-Break on Windows
STOP_SIGNALS = [each for each in signal.Signals if each.name in ("SIGTERM", "SIGUSR1", "SIGBREAK")]
RETRIES = (0.1, 0.2, 0.5, 1, 2, 4)  # seconds before another try at a file that is in use


# ------------------------------------------------------------------------------ files


def open_files() -> set[tuple[str, str]]:
    """(descriptor, target) of the files, sockets and pipes that this process can read, without
    PyTorch's shared tensors. Empty unless LISTS_OPEN_FILES.
    """
    found = set()
    for number in os.listdir("/proc/self/fd") if LISTS_OPEN_FILES else ():
        link = f"/proc/self/fd/{number}"
        with suppress(OSError):  # closed by now, as that of the listing is
            target = os.readlink(link)
            if os.lstat(link).st_mode & stat.S_IRUSR and not target.startswith("/dev/shm/torch_"):
                found.add((number, target))
    return found


def with_slashes(path: str | Path) -> str:
    """A path as text with /, as indexes and packed data sets have it on every system."""
    return str(path).replace("\\", "/") if IS_WINDOWS else str(path)


def replace(source: str | Path, target: str | Path) -> None:
    """os.replace. Windows refuses it while a viewer or a virus scanner has a file open."""
    for wait in RETRIES if IS_WINDOWS else ():
        try:
            return os.replace(source, target)
        except PermissionError:
            time.sleep(wait)
    os.replace(source, target)


def sync_folder(folder: Path) -> None:
    """Flush the names in a folder to the disk. Windows has no such call."""
    if IS_WINDOWS:
        return
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def lock_file(file: IO[str]) -> None:
    """Lock an open file until it is closed or the process ends. BlockingIOError or PermissionError
    where another process has locked it.
    """
    if sys.platform == "win32":
        os.lseek(file.fileno(), 2**20, os.SEEK_SET)  # far behind the text, which others may read
        msvcrt.locking(file.fileno(), msvcrt.LK_NBLCK, 1)
    elif fcntl:
        fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    else:
        raise OSError("this Python has no fcntl")


def remove_and_close(path: Path, file: IO[str]) -> None:
    """Remove a locked file, while it is still locked; Windows removes only closed files."""
    with file:
        if sys.platform == "win32":
            file.close()
        path.unlink()


def user() -> str:
    """A word that tells the users of a machine apart."""
    return str(os.getuid()) if hasattr(os, "getuid") else getpass.getuser()


# ------------------------------------------------------------------------------ terminals


def stop_signals() -> list[signal.Signals]:
    """STOP_SIGNALS and the hang-up of a terminal, unless that is ignored, as under nohup."""
    hang_up = getattr(signal, "SIGHUP", None)
    if hang_up is None or signal.getsignal(hang_up) == signal.SIG_IGN:
        return STOP_SIGNALS
    return [*STOP_SIGNALS, hang_up]


def quote(word: str | Path) -> str:
    """A word of a command line, as this system's shell takes it."""
    return subprocess.list2cmdline([word]) if IS_WINDOWS else shlex.quote(str(word))


def command_line(words: Iterable[str | Path]) -> str:
    return " ".join(map(quote, words))


def print_any_letter() -> None:
    """Have pipes and files take any name. On Windows they have a code page of 256 letters."""
    if sys.platform == "win32":
        for stream in (sys.stdout, sys.stderr):
            if hasattr(stream, "reconfigure"):
                stream.reconfigure(encoding="utf-8", errors="backslashreplace")


# ------------------------------------------------------------------------------ memory


def peak_memory() -> float:
    """The most main memory that this process has used, in bytes."""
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
    """The bytes that are free, where there is no /proc to tell; infinite where unknown."""
    if sys.platform == "win32":
        status = (ctypes.c_uint64 * 8)(64)  # MEMORYSTATUSEX, which begins with its size
        ctypes.windll.kernel32.GlobalMemoryStatusEx(status)
        return status[2]  # ullAvailPhys
    if sys.platform == "darwin":  # it keeps next to nothing free, and makes room: count on half
        return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2
    return math.inf


def address_limit() -> float:
    """The bytes that `ulimit -v` allows this process."""
    if resource is None:
        return math.inf
    limit, _ = resource.getrlimit(resource.RLIMIT_AS)
    return math.inf if limit == resource.RLIM_INFINITY else limit


def keep_freed_memory() -> None:
    """With glibc: to return it each time takes a sixth of moge's step on a CPU, and a tenth of the
    time of its loader.
    """
    if sys.platform == "linux" and platform.libc_ver()[0] == "glibc":
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(-4, 0)  # M_MMAP_MAX: large blocks come from the heap, too
        mallopt(-1, -1)  # M_TRIM_THRESHOLD: never
