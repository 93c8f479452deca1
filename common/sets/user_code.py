"""Runs the code of a user's data set, FILE.py:NAME.

Open files, such as those of HDF5 and LMDB, must not cross a fork. So the data sets are released
before every fork, and each process runs the file and builds NAME again when it first needs it.
"""

import gc
import os
import random
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import torch

from ..errors import ROOT


@dataclass
class _File:
    path: Path
    source: bytes  # read once, so that an edit does not reach the workers of a running training
    module_name: str
    neighbours: dict[str, Path] = field(default_factory=dict)  # that it has imported, by name
    built: dict[str, Any] = field(default_factory=dict)  # in this process, by NAME


_files: dict[Path, _File] = {}
_lock = threading.RLock()  # where threads load the data, they take turns
_inside = threading.local()  # `depth` of this thread's calls of `running`


def source_files() -> list[Path]:
    """Every FILE.py that has been opened, and the neighbours that they have imported."""
    paths = [path for file in _files.values() for path in (file.path, *file.neighbours.values())]
    return list(dict.fromkeys(paths))


def open_file(path: Path) -> None:
    """Read a file, by its resolved path. If it has changed, what was built of it is released."""
    source = path.read_bytes()
    with _lock:
        if path in _files and _files[path].source == source:
            return
        number = [*_files, path].index(path)
        _files[path] = _File(path, source, f"_user_data_{number}")
        sys.modules.pop(_files[path].module_name, None)


def module_of(path: Path) -> ModuleType:
    """The module of an opened file. Call it inside `running`."""
    file = _files[path]
    if file.module_name in sys.modules:
        return sys.modules[file.module_name]
    _forget_namesakes(path.parent)
    folders = [str(path.parent)]  # for `from . import neighbour`
    spec = spec_from_file_location(file.module_name, path, submodule_search_locations=folders)
    assert spec is not None
    module = sys.modules[file.module_name] = module_from_spec(spec)
    try:
        exec(compile(file.source, path, "exec", dont_inherit=True), vars(module))
    except BaseException:
        del sys.modules[file.module_name]
        raise
    return module


def built_of(path: Path) -> dict[str, Any]:
    """Where this process keeps the data sets of an opened file, by NAME."""
    return _files[path].built


def lock() -> AbstractContextManager[bool]:
    """The lock that `running` holds."""
    return _lock


@contextmanager
def running(path: Path, where: str, seed: int) -> Iterator[None]:
    """A block with code of an opened file: it can import its neighbours, and draws the same random
    numbers in every process. Any exception becomes a ValueError with `where`, its file and line.
    """
    folders = [str(folder) for folder in _import_folders(path)]
    with _lock, _seeded(seed):
        known = set(sys.modules)
        sys.path[:0] = folders
        _inside.depth = getattr(_inside, "depth", 0) + 1
        try:
            yield
        except (Exception, SystemExit) as error:  # the latter: argparse at the top of the file
            raise ValueError(f"{where}: {_describe(error, path)}") from error
        finally:
            _inside.depth -= 1
            for folder in set(folders).intersection(sys.path):
                sys.path.remove(folder)
            _note_neighbours(_files[path], sys.modules.keys() - known)


def _import_folders(path: Path) -> list[Path]:
    """The file's folder; if that is in a package, also the folder above the package."""
    above = path.parent
    while (above / "__init__.py").is_file() and above != above.parent:
        above = above.parent
    return list(dict.fromkeys([path.parent, above]))


def reseed(seed: int) -> None:
    """Seed the global generators of Python, NumPy and PyTorch's CPU. Call it inside `running`."""
    random.seed(seed)
    np.random.seed(seed % 2**32)  # noqa: NPY002
    if _is_main_thread():
        torch.default_generator.manual_seed(seed)


def _is_main_thread() -> bool:
    """Other threads leave PyTorch's generator alone, as the training draws from it meanwhile."""
    return threading.current_thread() is threading.main_thread()


@contextmanager
def _seeded(seed: int) -> Iterator[None]:
    python_state = random.getstate()
    numpy_state = np.random.get_state()  # noqa: NPY002
    try:
        with torch.random.fork_rng(devices=[], enabled=_is_main_thread()):
            reseed(seed)
            yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)  # noqa: NPY002


def _note_neighbours(file: _File, imported: set[str]) -> None:
    for name in sorted(imported - {file.module_name}):
        location = getattr(sys.modules[name], "__dict__", {}).get("__file__")
        if not isinstance(location, str) or not location.endswith(".py"):
            continue
        top = name.removeprefix(f"{file.module_name}.").partition(".")[0]
        path = Path(location)
        for folder in _import_folders(file.path):
            if path == folder / f"{top}.py" or path.is_relative_to(folder / top):
                file.neighbours[name] = path


def _forget_namesakes(folder: Path) -> None:
    """Let a file import its own `utils`, though a file of another folder has imported one."""
    for file in _files.values():
        if file.path.parent == folder:
            continue
        for name in file.neighbours:
            top = name.partition(".")[0]
            if (folder / f"{top}.py").is_file() or (folder / top).is_dir():
                sys.modules.pop(name, None)


def _describe(error: BaseException, path: Path) -> str:
    """An exception in one line, with the last place in the user's files that it passed."""
    text = " ".join(f"{type(error).__name__}: {error}".split())
    if isinstance(error, SyntaxError):
        return f"{error.filename}:{error.lineno}: SyntaxError: {error.msg}"
    folder = _import_folders(path)[-1]
    for call in reversed(traceback.extract_tb(error.__traceback__)):
        file = Path(call.filename)
        is_library = "-packages" in call.filename or file.is_relative_to(ROOT / "common")
        if file == path or (file.is_relative_to(folder) and not is_library):
            return f"{file}:{call.lineno}: {text}"
    return text


def _release() -> None:
    """Before a fork, drop the data sets and their modules, which closes what they have opened."""
    if getattr(_inside, "depth", 0):  # the user's code starts processes of its own
        return
    with _lock:
        modules = [sys.modules.pop(file.module_name, None) for file in _files.values()]
        was_used = any(modules)
        del modules
        for file in _files.values():
            file.built.clear()
        if was_used:
            gc.collect()  # a module and its classes refer to each other


def _unlock() -> None:
    """After a fork, the thread that may hold the lock does not exist."""
    global _lock
    _lock = threading.RLock()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_release, after_in_child=_unlock)
