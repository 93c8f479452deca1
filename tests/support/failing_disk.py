"""A disk on which the n-th open, stat or listing fails with EIO, for every n, as in SQLite's tests.

A disturbed command may fail or succeed. It must not leave anything behind that changes the result
of the next command on a healthy disk. Files that a library opens in C are out of reach.
`Breakdown` also fails what changes the disk, and in other ways: see FAULTS.
"""

import builtins
import errno
import glob
import io
import os
import pathlib
import shutil
import sys
import tarfile
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout, suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from types import FunctionType
from unittest import mock

import pytest
from runs import ROOT

from common import dist, watch
from common.files import storage

PACKAGES = ("common", "lbm", "moge", "mvdiff", "pi3", "stereo")
_PRODUCT = tuple(f"{ROOT / name}/" for name in PACKAGES)
# Methods of Path that raise EIO in Python 3.10, but answer "not there" in 3.14
_QUESTIONS = ("exists", "is_file", "is_dir", "is_symlink", "glob", "rglob")


@dataclass
class Fault:
    operation: str
    path: str
    frames: tuple[str, ...]  # of the project's code, the innermost first
    can_be_hidden: bool


class Disk:
    """Fails operations below `home`: the one with this number, or all those on the path `outage`.

    hides: pathlib takes the error for a missing file, as that of Python 3.14 does.
    """

    def __init__(self, home: Path, number: int = 0, outage: Path | None = None, hides=False):
        self.home = f"{home}/"
        self.number = number
        self.outage = str(outage)
        self.hides = hides
        self.fault: Fault | None = None  # the first one
        self._numbers = count(1)

    def check(self, operation: str, path) -> None:
        """Counts an operation, and raises if it is to fail."""
        if not isinstance(path, str | os.PathLike):  # a descriptor
            return
        path = os.path.abspath(path)
        if not f"{path}/".startswith(self.home):
            return
        if next(self._numbers) != self.number and path != self.outage:
            return
        frames = [(it.f_code, line) for it, line in traceback.walk_stack(sys._getframe())]
        own = [(code, line) for code, line in frames if code.co_filename.startswith(_PRODUCT)]
        inner = [code for code, _ in frames[: frames.index(own[0])]] if own else []
        is_question = any("pathlib" in it.co_filename and it.co_name in _QUESTIONS for it in inner)
        place = lambda code, line: f"{Path(code.co_filename).relative_to(ROOT)}:{line}"
        places = tuple(f"{place(code, line)} {code.co_name}" for code, line in own)
        self.fault = self.fault or Fault(operation, path[len(self.home) :], places, is_question)
        code = errno.EIO
        if self.hides and is_question:  # errors that every version of pathlib hides
            code = errno.EACCES if operation == "scandir" else errno.ENOENT
        raise OSError(code, os.strerror(code), path)

    @contextmanager
    def mounted(self) -> Iterator[None]:
        stat, lstat, listdir, access = os.stat, os.lstat, os.listdir, os.access
        scandir = self._failing("scandir", os.scandir)

        def is_accessible(path, *arguments, **options) -> bool:
            try:
                self.check("access", path)
            except OSError:
                return False
            return access(path, *arguments, **options)

        in_os = {
            "stat": self._failing("stat", stat),
            "lstat": self._failing("lstat", lstat),
            "listdir": self._failing("listdir", listdir),
            "scandir": lambda path=".": _Listing(self, scandir(path)),
            "access": is_accessible,
            "open": self._failing("open", os.open),
        }
        opening = self._failing("open", io.open)
        with _patched(in_os, opening):
            yield

    def _failing(self, operation: str, function: Callable) -> Callable:
        def call(*arguments, **options):
            if options.get("dir_fd") is None:
                self.check(operation, arguments[0] if arguments else None)
            return function(*arguments, **options)

        return call


@contextmanager
def _patched(in_os: dict[str, Callable], opening: Callable) -> Iterator[None]:
    """Replaces these functions of `os`, and `open`, wherever the standard library has them."""
    patches = [(os, name, function) for name, function in in_os.items()]
    patches += [(it, "open", opening) for it in (builtins, io)]
    patches.append((tarfile, "bltn_open", opening))
    # Python 3.10's pathlib and 3.13's glob keep the functions that they found when imported
    for owner in (getattr(pathlib, "_NormalAccessor", 0), getattr(glob, "_StringGlobber", 0)):
        for name, function in (in_os | {"open": opening}).items():
            if getattr(owner, name, None) in (getattr(os, name), io.open):
                patches.append((owner, name, staticmethod(function)))
    originals = [(owner, name, vars(owner)[name]) for owner, name, _ in patches]
    try:
        for patch in patches:
            setattr(*patch)
        yield
    finally:
        for original in originals:
            setattr(*original)


class _Listing:
    """What os.scandir returns."""

    def __init__(self, disk: Disk, entries):
        self.disk = disk
        self.entries = entries
        self.close = entries.close

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def __iter__(self):
        return self

    def __next__(self):
        entry = next(self.entries)
        return _Entry(self.disk, entry) if os.path.isabs(entry.path) else entry


class _Entry:
    """An os.DirEntry. It knows its own kind, but asks the disk for that of a link's target."""

    def __init__(self, disk: Disk, entry: os.DirEntry):
        self.disk = disk
        self.entry = entry
        self.has_status = False

    def __getattr__(self, name: str):
        return getattr(self.entry, name)

    def __fspath__(self) -> str:
        return self.entry.path

    def stat(self, **options):
        if not self.has_status:
            self.disk.check("DirEntry.stat", self.entry.path)
        status = self.entry.stat(**options)
        self.has_status = True
        return status

    def is_dir(self, follow_symlinks: bool = True) -> bool:
        self._follow(follow_symlinks)
        return self.entry.is_dir(follow_symlinks=follow_symlinks)

    def is_file(self, follow_symlinks: bool = True) -> bool:
        self._follow(follow_symlinks)
        return self.entry.is_file(follow_symlinks=follow_symlinks)

    def _follow(self, is_wanted: bool) -> None:
        if is_wanted and self.entry.is_symlink() and not self.has_status:
            self.disk.check("DirEntry.stat", self.entry.path)
            self.has_status = True


# ------------------------------------------------------------------------------ changes

FAULTS = {  # {name: whether the program can clean up after it}
    "I/O error": True,
    "full disk": True,  # from then on, nothing can be created or written
    "Ctrl-C": True,
    "Ctrl-C just after": True,  # the operation itself succeeds
    "Ctrl-C twice": False,  # also at the second change of the clean-up
    "outage": False,  # every later operation fails too
    "kill": False,
}
_CHANGES = ("rename", "replace", "link", "unlink", "mkdir", "rmdir", "truncate")


class Killed(BaseException):
    """Stands for SIGKILL: every later operation raises it too, so nothing is cleaned up."""


class Breakdown(Disk):
    """A disk on which one of FAULTS strikes at the operation with this number.

    counted: the operations that are numbered: "all", "changes" or "moves".
    cuts_writes: a write is an operation too. Libraries that need a real file object then fail.
    """

    def __init__(self, home: Path, kind: str, number: int, counted: str, cuts_writes=False):
        super().__init__(home, number)
        self.kind = kind
        self.counted = counted
        self.cuts_writes = cuts_writes
        self.struck = ""  # the operation, once it has failed
        self._later = count(1)

    def check(self, operation: str, path) -> None:
        if not isinstance(path, str | os.PathLike):
            return
        is_change = operation in (*_CHANGES, "create", "write")
        is_relative = not os.path.isabs(path)  # to a descriptor, as in shutil.rmtree
        if not (f"{path}/".startswith(self.home) or (is_relative and is_change)):
            return
        if os.path.basename(path) == "lock":  # a lock ends with its process
            return
        if not self.struck:
            is_move = operation in ("rename", "replace")
            is_counted = {"all": True, "changes": is_change, "moves": is_move}[self.counted]
            fails = is_counted and next(self._numbers) == self.number
            self.struck = f"{operation} {path}" if fails else ""
        elif self.kind == "full disk":
            fails = operation in ("mkdir", "create", "write")
        elif self.kind == "Ctrl-C twice":
            fails = is_change and next(self._later) == 2
        else:
            fails = self.kind in ("outage", "kill")
        if not fails:
            return
        if self.kind == "kill" or self.kind.startswith("Ctrl-C"):
            raise Killed if self.kind == "kill" else KeyboardInterrupt
        code = errno.ENOSPC if self.kind == "full disk" else errno.EIO
        raise OSError(code, os.strerror(code), str(path))

    @contextmanager
    def mounted(self) -> Iterator[None]:
        """Ends the block quietly if the fault does."""
        real_open = io.open

        def opening(path, mode="r", *arguments, **options):
            if not set(mode) & set("wax"):
                self.check("open", path)
                return real_open(path, mode, *arguments, **options)
            self.check("create", path)
            file = real_open(path, mode, *arguments, **options)
            return _Written(self, file) if self.cuts_writes else file

        in_os = {name: self._changing(name, getattr(os, name)) for name in _CHANGES}
        try:
            with super().mounted(), _patched(in_os, opening):
                yield
        except (Killed, KeyboardInterrupt, OSError):
            if not self.struck:
                raise

    def _changing(self, operation: str, function: Callable) -> Callable:
        def call(path, *arguments, **options):
            try:
                self.check(operation, path)
            except KeyboardInterrupt:
                if self.kind == "Ctrl-C just after":
                    with suppress(OSError):
                        function(path, *arguments, **options)
                raise
            return function(path, *arguments, **options)

        return call


class _Written:
    """A file that is open for writing. A fault leaves half of what was to be written."""

    def __init__(self, disk: Breakdown, file):
        self.disk = disk
        self.file = file

    def __getattr__(self, name: str):
        return getattr(self.file, name)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.file.close()

    def write(self, data) -> int:
        half = self.file.write(data[: len(data) // 2])
        self.disk.check("write", self.file.name)
        return half + self.file.write(data[len(data) // 2 :])

    def writelines(self, parts) -> None:
        for part in parts:
            self.write(part)


def breakdowns(home: Path, kind: str, counted: str, cuts_writes=False) -> Iterator[Breakdown]:
    """A disk for each operation. The caller runs the command on one before taking the next."""
    for number in count(1):
        disk = Breakdown(home, kind, number, counted, cuts_writes)
        yield disk
        if not disk.struck:
            assert number > 1, "the command has not used the disk"
            return


# ------------------------------------------------------------------------------ commands


def _few_retries(seconds: float) -> Iterator[None]:
    """In place of `watch.retries`: every wait is three attempts long, and takes no time."""
    return iter([None] * (3 if seconds else 1))


def _file_caches() -> list:
    modules = [it for name, it in sys.modules.items() if name.partition(".")[0] in PACKAGES]
    values = [it for module in modules for it in vars(module).values()]
    functions = [it for it in values if type(it) is FunctionType and hasattr(it, "cache_clear")]
    return [it for it in functions if it.__code__.co_filename == storage.__file__]


class Trial:
    """Disturbs a command, repeats it on a healthy disk, and compares with an undisturbed one.

    home: operations below this folder fail.
    written: the folders that the command changes. Each attempt finds them as they are now.
    command(): raises if it fails. result(): a dictionary of what must be equal in the end.
    again(): the command on the healthy disk, if that is another one.
    """

    def __init__(
        self,
        home: Path,
        written: list[Path],
        command: Callable[[], object],
        result: Callable[[], dict],
        again: Callable[[], object] | None = None,
    ):
        self.home = home
        self.command = command
        self.again = again or command
        self.result = result
        self.output = ""  # of the last command
        self._caches = _file_caches()
        self._copies = {it: it.with_name(f"{it.name}_before") for it in written}
        for folder, copy in self._copies.items():
            if folder.exists():
                shutil.copytree(folder, copy, symlinks=True)
        assert self.run(command) == "", self.output
        self.expected = result()

    def run(self, command: Callable[[], object], disk: Disk | None = None) -> str:
        """Runs a command as a new process would. Returns its error, or ""."""
        for function in self._caches:
            function.cache_clear()
        output = io.StringIO()
        try:
            with redirect_stdout(output), redirect_stderr(output), ExitStack() as stack:
                stack.enter_context(mock.patch.object(watch, "retries", _few_retries))
                if disk:
                    stack.enter_context(disk.mounted())
                dist.command(command)()
        except (Exception, SystemExit) as error:
            return f"{type(error).__name__}: {error}".partition("\n")[0]
        finally:
            self.output = output.getvalue()
        return ""

    def disturb(self, disk: Disk) -> str:
        """Runs the command from the first state on this disk. Returns its error, or ""."""
        for folder, copy in self._copies.items():
            shutil.rmtree(folder, ignore_errors=True)
            if copy.exists():
                shutil.copytree(copy, folder, symlinks=True)
        return self.run(self.command, disk)

    def harm(self) -> str:
        """Runs the command on a healthy disk. Returns how its result is wrong, or ""."""
        if error := self.run(self.again):
            return f"the next command fails with {error[:300]}"
        found = self.result()
        keys = sorted(found.keys() | self.expected.keys())
        wrong = [key for key in keys if found.get(key) != self.expected.get(key)]
        short = lambda values, key: repr(values[key])[:80] if key in values else "missing"
        words = [f"{it} is {short(found, it)}, not {short(self.expected, it)}" for it in wrong]
        return "; ".join(words[:3]) + f"; and {len(words) - 3} more" * (len(words) > 3)

    def disks(self) -> Iterator[Disk]:
        """A disk for each operation. The caller runs the command on one before taking the next."""
        for number in count(1):
            disk = Disk(self.home, number)
            yield disk
            if disk.fault is None:
                assert number > 1, "the command has not used the disk"
                return
            if disk.fault.can_be_hidden:
                yield Disk(self.home, number, hides=True)

    def fail_each_operation(self) -> None:
        self._assert_harmless(self.disks())

    def fail_throughout(self, *paths: Path) -> None:
        """One path at a time fails during the whole first command, which outlasts every wait."""
        disks = [Disk(self.home, outage=path) for path in paths]
        self._assert_harmless(iter(disks))
        assert disks and all(disk.fault for disk in disks)

    def _assert_harmless(self, disks: Iterator[Disk]) -> None:
        """The failure lists all harmful faults, by their place in the code."""
        places = defaultdict(list)
        for disk in disks:
            outcome = "failed" if self.disturb(disk) else "succeeded"
            if harm := self.harm():
                fault = disk.fault or Fault("no operation", "", (), False)
                which = f"n={disk.number}" if disk.number else "outage"
                which += ", hidden as by Python 3.14" * disk.hides
                line = f"{which}: {fault.operation} {fault.path}; the command {outcome}; {harm}"
                places[fault.frames[:5]].append(line.replace(f"{self.home}/", ""))
        report = []
        for frames, lines in places.items():
            report += [" < ".join(frames), *(f"    {line}" for line in lines)]
        if report:
            pytest.fail("\n".join(["I/O errors with a lasting effect:", *report]), pytrace=False)
