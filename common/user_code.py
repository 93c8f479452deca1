"""Runs the file of a user's data set, FILE.py:NAME.

Forked workers inherit the data set and share its memory, as with a plain DataLoader. But threads
and open files, such as HDF5 and LMDB handles, must not cross a fork: if the file's code has left
any open, its data sets are dropped before a fork, and each process builds them again on first use.
"""

import gc
import os
import random
import re
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import find_spec, module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import Any
from weakref import WeakSet

import numpy as np
import torch
from torch.utils.data import get_worker_info
from tqdm import TMonitor

from . import scope, system
from .errors import ROOT
from .files.disk import tell_once

_OURS = ("common", "synth", "lbm", "stereo", "moge", "pi3", "mvdiff")
_opened: "dict[Path, UserFile]" = {}  # by the command that is running
_files: "WeakSet[UserFile]" = WeakSet()
_neighbours: dict[str, Path] = {}  # the modules that users' files have imported from their folders
_lock = threading.RLock()  # one thread at a time runs users' code, as it seeds global generators


class UserFile:
    """A user's file, with the data sets that this process has built from it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.source = path.read_bytes()  # once, so that edits do not reach the workers of a run
        self.folders = _import_folders(path)
        self.root = _project_root(path, self.source)
        self.handles: set[object] = set()  # the files and threads that its code has left open
        self.last: tuple[object, Any] = None, None  # a sequence whose frames are being read
        self._module: ModuleType | None = None
        self._built: dict[str, Any] = {}
        self.was_dropped = False
        self._is_spent = False  # a new build needs the module's generators as they were at first
        self._depth = 0  # of `running`
        _files.add(self)

    def __getstate__(self) -> dict[str, Any]:  # a spawned worker builds its own
        return vars(self) | {"_module": None, "_built": {}, "handles": set(), "last": (None, None)}

    def built(self, name: str, build: Callable[[], Any]) -> Any:
        """Returns this process's data set `name`, calling `build()` if there is none yet."""
        with _lock:
            if name not in self._built:
                self._built[name] = build()
            return self._built[name]

    def drop(self) -> None:
        """Closes the files and threads of its data sets, unless their own code is running."""
        if not self.handles or self._depth:
            return
        self._built.clear()
        self.last = None, None
        gc.collect()
        if self.handles & _handles():  # else it stays, as items may hold objects of its classes
            self._unload()
            gc.collect()  # a module and its classes refer to each other
        self.handles = set()
        self.was_dropped = self._is_spent = True

    def module(self) -> ModuleType:
        """Returns the file's module, executing it on first use. Call it inside `running`."""
        if self._module is None or self._is_spent:
            self._unload()
            self._forget_namesakes()
            self._module = self._load()
            self._is_spent = False
        return self._module

    @contextmanager
    def running(self, where: str, seed: int) -> Iterator[None]:
        """A block in which the file can import its neighbours, and the global generators have
        `seed`. Any exception becomes a ValueError that names `where` and the user's line.
        """
        folders = list(map(str, self.folders))
        with _lock, _seeded(seed):
            is_worker = get_worker_info() is not None  # which forks no further
            known, handles = set(sys.modules), set() if is_worker else _handles()
            sys.path[:0] = folders
            self._depth += 1
            try:
                yield
            except (Exception, SystemExit) as error:  # SystemExit: from module-level argparse
                reason = self._describe(error) + _name_clash(error, self.path)
                raise ValueError(f"{where}: {reason}") from error
            finally:
                self._depth -= 1
                for folder in set(folders).intersection(sys.path):
                    sys.path.remove(folder)
                self._note_neighbours(sys.modules.keys() - known)
                if not is_worker:
                    self.handles = _handles() - (handles - self.handles)

    def _load(self) -> ModuleType:
        private = f"_user_data_{abs(hash(self.path))}"
        known = set(sys.modules)
        package = _import_package(self.path, self.root)
        if not package:  # load the file as its own package, so that `from . import neighbour` works
            for name in known:
                if name.startswith(f"{private}."):
                    del sys.modules[name]
            return self._execute(private, [str(self.path.parent)])
        name = package if self.path.stem == "__init__" else f"{package}.{self.path.stem}"
        if name in known or "." in self.path.stem:
            return self._execute(f"{package}.{private}")
        if name not in sys.modules:  # otherwise __init__.py has just imported it
            vars(sys.modules[package]).setdefault(self.path.stem, self._execute(name))
        return sys.modules[name]

    def _execute(self, name: str, folders: list[str] | None = None) -> ModuleType:
        spec = spec_from_file_location(name, self.path, submodule_search_locations=folders)
        assert spec is not None
        module = sys.modules[name] = module_from_spec(spec)
        try:
            exec(compile(self.source, self.path, "exec", dont_inherit=True), vars(module))
        except BaseException:
            del sys.modules[name]
            raise
        return module

    def _unload(self) -> None:
        if self._module and sys.modules.get(self._module.__name__) is self._module:
            del sys.modules[self._module.__name__]
            package, _, name = self._module.__name__.rpartition(".")
            if package in sys.modules and vars(sys.modules[package]).get(name) is self._module:
                delattr(sys.modules[package], name)
        self._module = None

    def _note_neighbours(self, imported: set[str]) -> None:
        for name in imported:
            location = getattr(sys.modules[name], "__dict__", {}).get("__file__")
            if not isinstance(location, str) or not location.endswith(".py"):
                continue
            top = re.sub(r"^_user_data_\d+\.", "", name).partition(".")[0]
            path = Path(location)
            for folder in self.folders:
                if path == folder / f"{top}.py" or path.is_relative_to(folder / top):
                    _neighbours[name] = path

    def _forget_namesakes(self) -> None:
        """Unloads other files' neighbours, such as `utils`, that would shadow those of this one."""
        for name, path in list(_neighbours.items()):
            top = name.partition(".")[0]
            places = [folder / it for folder in self.folders for it in (top, f"{top}.py")]
            own = [place for place in places if place.exists() and place != self.path]
            if own and not path.is_relative_to(own[0]):
                sys.modules.pop(name, None)
                del _neighbours[name]

    def _describe(self, error: BaseException) -> str:
        """Formats an exception as one line, with the innermost location in the user's files."""
        text = " ".join(f"{type(error).__name__}: {error}".split())
        if isinstance(error, SyntaxError):
            return f"{error.filename}:{error.lineno}: SyntaxError: {error.msg}"
        for call in reversed(traceback.extract_tb(error.__traceback__)):
            file = Path(call.filename)
            is_library = "-packages" in call.filename or file.is_relative_to(ROOT / "common")
            if file == self.path or (file.is_relative_to(self.root) and not is_library):
                return f"{file}:{call.lineno}: {text}"
        return text


def open_file(path: Path) -> UserFile:
    """Returns the file at the resolved `path`. A command runs it once, and shares its data sets."""
    if scope.current() is None:
        return UserFile(path)
    if path not in _opened:
        _opened[path] = UserFile(path)
        scope.on_exit(lambda: _opened.pop(path)._unload())
    return _opened[path]


def source_files() -> list[Path]:
    """Returns the paths of the command's FILE.py, and of the modules beside them that they use."""
    beside = (path for path in _neighbours.values() if any(map(path.is_relative_to, _folders())))
    return list(dict.fromkeys([*_opened, *beside]))


def _folders() -> list[Path]:
    return [folder for file in _opened.values() for folder in file.folders]


def forks_are_costly() -> bool:
    """Whether each worker would have to build a data set again."""
    return any(file.handles or file.was_dropped for file in _opened.values())


def _handles() -> set[object]:
    """Returns this process's open files and threads, except tqdm's monitor thread."""
    threads = [thread for thread in threading.enumerate() if not isinstance(thread, TMonitor)]
    return {*system.open_files(), *threads}


def _drop_all() -> None:
    with _lock:
        for file in list(_files):
            file.drop()


def _renew_lock() -> None:
    global _lock
    _lock = threading.RLock()  # the old one may be held by a thread that the child does not have


if system.CAN_FORK:
    os.register_at_fork(before=_drop_all, after_in_child=_renew_lock)


# ------------------------------------------------------------------------------ seeds


def reseed(seed: int) -> None:
    """Seed the global generators of Python, NumPy and PyTorch's CPU. Call it inside `running`."""
    random.seed(seed)
    np.random.seed(seed % 2**32)  # noqa: NPY002
    if _is_training_thread():
        torch.default_generator.manual_seed(seed)


def _is_training_thread() -> bool:
    """Returns whether this is the main thread, or the thread that runs the script's main().

    Other threads must not seed PyTorch's generator, because training is drawing from it.
    """
    command = scope.current()
    return scope.is_main_thread() or bool(command and command.thread == threading.get_ident())


@contextmanager
def _seeded(seed: int) -> Iterator[None]:
    python_state = random.getstate()
    numpy_state = np.random.get_state()  # noqa: NPY002
    try:
        with torch.random.fork_rng(devices=[], enabled=_is_training_thread()):
            reseed(seed)
            yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)  # noqa: NPY002


# ------------------------------------------------------------------------------ imports


def _import_folders(path: Path) -> list[Path]:
    """Returns the folders that the user's file can import from.

    These are the file's folder, the folder above its package, and the working folder.
    """
    working = [] if Path.cwd() == ROOT else [Path.cwd()]
    return list(dict.fromkeys([path.parent, _above_package(path), *working]))


def _project_root(path: Path, source: bytes) -> Path:
    """Returns the folder that the file's dotted module name is relative to.

    Packages below the working folder need no __init__.py.
    """
    above = _above_package(path)
    levels = [len(dots) for dots in re.findall(rb"^\s*from\s+(\.+)", source, re.MULTILINE)]
    is_deep_enough = len(path.parent.relative_to(above).parts) >= max(levels, default=1)
    return above if is_deep_enough or not above.is_relative_to(Path.cwd()) else Path.cwd()


def _above_package(path: Path) -> Path:
    above = path.parent
    while (above / "__init__.py").is_file() and above != above.parent:
        above = above.parent
    return above


def _import_package(path: Path, root: Path) -> str:
    """Import the package of a file, and return its name; "" if the file must be loaded alone."""
    parts = path.parent.relative_to(root).parts
    if not parts or any("." in part for part in parts):
        return ""
    top, name = parts[0], ".".join(parts)
    try:
        if top == path.stem and top not in sys.modules:  # dataset/dataset.py hides its package
            _import_from(root, top)
        spec = find_spec(top)
        folders = (spec and spec.submodule_search_locations) or []
        if root / top not in [Path(folder).resolve() for folder in folders]:  # the name is taken
            return ""
        import_module(name)
    except (Exception, SystemExit) as error:  # the file may not need the part that failed
        tell_once(f"{path} is loaded without its package because `import {name}` fails: {error!r}")
        return ""
    return name


def _import_from(root: Path, name: str) -> None:
    spec = PathFinder.find_spec(name, [str(root)])
    if spec:
        module = sys.modules[name] = module_from_spec(spec)
        if spec.loader:
            spec.loader.exec_module(module)


def _name_clash(error: BaseException, path: Path) -> str:
    """Returns advice if `error` may come from one of our packages shadowing the user's, else ""."""
    name = ""
    if isinstance(error, ImportError):
        name = error.name or ""
    elif isinstance(error, AttributeError) and isinstance(error.obj, ModuleType):
        name = error.obj.__name__
    top = name.partition(".")[0]
    if top not in _OURS or top not in sys.modules:
        return ""
    if not Path(vars(sys.modules[top]).get("__file__") or "").is_relative_to(ROOT / top):
        return ""
    remedy = "rename it, or run the script by its dotted name, as in docs/copying.md"
    if path.parent != ROOT and any((path.parent / it).exists() for it in (top, f"{top}.py")):
        remedy = f"write `from .{top} import ...`, or rename it"
    return f"; `{top}` is this repository's package: if the name clashes with yours, {remedy}"
