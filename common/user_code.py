"""Runs the code of a user's data set, FILE.py:NAME.

Forked workers inherit the data set and share its memory, as with a plain DataLoader. But threads
and open files (such as HDF5 and LMDB handles) must not cross a fork. A data set that holds any is
released before the fork, and each process rebuilds it on first use. If the data set has its own
random generator that its items draw from, each worker reseeds that generator.
"""

import gc
import hashlib
import os
import random
import re
import sys
import threading
import traceback
import uuid
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from heapq import heappop, heappush
from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import find_spec, module_from_spec, spec_from_file_location
from itertools import islice
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import torch
from torch.utils.data import get_worker_info
from tqdm import TMonitor

from . import ranks, scope, system
from .errors import ROOT
from .files.disk import tell_once


@dataclass
class _File:
    path: Path
    source: bytes  # read once, so that later edits do not affect the workers of an ongoing run
    private_name: str  # module name to use if the file has no package or its real name is taken
    folders: list[Path]  # the folders that it can import from
    root: Path  # the root folder of its project
    module: ModuleType | None = None
    neighbours: dict[str, Path] = field(default_factory=dict)  # modules imported from `folders`
    built: dict[str, Any] = field(default_factory=dict)  # this process's data sets, by `new_key`
    builders: dict[str, Callable[[], object]] = field(default_factory=dict)  # same keys as `built`
    handles: set[object] = field(default_factory=set)  # files and threads that its code has opened
    opens_when_built: bool = False  # it opens handles when built, not only when an item is read
    generators: dict[int, str] = field(default_factory=dict)  # {id: state} after the last build
    restorers: dict[str, Callable[[], None]] = field(default_factory=dict)  # see `rewind`
    has_drawn: bool = False  # the cached result of `draws_from_own_generator`
    was_released: bool = False
    opened_by: object = None  # the token of the last command that used the file
    handed_out: set[str] = field(default_factory=set)  # NAMEs of `module` that have been used
    reads_until_reseed: int = 0  # countdown in a worker, see `_start_child`


_files: dict[Path, _File] = {}
_lock = threading.RLock()  # serializes the user's code if data is loaded by threads
_inside = threading.local()  # `depth`: how deeply this thread's `running` blocks are nested


def source_files() -> list[Path]:
    """Returns the paths of all opened FILE.py and of the local modules that they have imported."""
    paths = [path for file in _files.values() for path in (file.path, *file.neighbours.values())]
    return list(dict.fromkeys(paths))


def open_file(path: Path) -> None:
    """Reads the file at the resolved `path`. If it has changed, drops its module and data sets."""
    source = path.read_bytes()
    with _lock:
        if path in _files and _files[path].source == source:
            return
        number = [*_files, path].index(path)
        if path in _files:
            _drop_module(_files[path])
        root = project_root(path, source)
        _files[path] = _File(path, source, f"_user_data_{number}", import_folders(path), root)


def new_key(path: Path, name: str, owner: object) -> str:
    """Returns the cache key for the user's data set FILE.py:NAME, given as `path` and `name`.

    While a script's main() runs, the file is executed once and all callers share one data set per
    name. At other times, each `owner` object gets a separate data set, which is freed with it.
    """
    command = scope.current()
    with _lock:
        file = _files[path]
        is_instance = file.module and not callable(getattr(file.module, name, print))
        is_used = is_instance and name in file.handed_out and not command
        if is_used or (command and file.opened_by is not command.token):
            _drop_module(file)
        file.opened_by = command and command.token
        file.handed_out.add(name)
    if command:
        key = f"{name} {id(command.token)}"
        scope.on_exit(_forget, path, key)
    else:
        key = f"{name} {uuid.uuid4().hex}"
        weakref.finalize(owner, _forget, path, key).atexit = False
    return key


def _forget(path: Path, key: str) -> None:
    if file := _files.get(path):
        file.builders = {other: it for other, it in file.builders.items() if other != key}
        file.built.pop(key, None)
        file.built.pop(f"{key}[]", None)


def module_of(path: Path) -> ModuleType:
    """Returns the module of the user's file, executing it on first use. Call inside `running`."""
    file = _files[path]
    if file.module is None:
        file.module = _load(file)
    return file.module


def _load(file: _File) -> ModuleType:
    _forget_namesakes(file)
    known = set(sys.modules)
    package = import_package(file.path, file.root)
    if not package:  # load the file as its own package, so that `from . import neighbour` works
        return _execute(file, file.private_name, [str(file.path.parent)])
    name = package if file.path.stem == "__init__" else f"{package}.{file.path.stem}"
    if name in known or "." in file.path.stem:
        return _execute(file, f"{package}.{file.private_name}")
    if name not in sys.modules:  # otherwise __init__.py has just imported it
        vars(sys.modules[package]).setdefault(file.path.stem, _execute(file, name))
    return sys.modules[name]


def _execute(file: _File, name: str, folders: list[str] | None = None) -> ModuleType:
    spec = spec_from_file_location(name, file.path, submodule_search_locations=folders)
    assert spec is not None
    module = sys.modules[name] = module_from_spec(spec)
    try:
        exec(compile(file.source, file.path, "exec", dont_inherit=True), vars(module))
    except BaseException:
        del sys.modules[name]
        raise
    return module


def _drop_module(file: _File) -> None:
    if file.module is None:
        return
    sys.modules.pop(file.module.__name__, None)
    package, _, name = file.module.__name__.rpartition(".")
    if package in sys.modules and vars(sys.modules[package]).get(name) is file.module:
        delattr(sys.modules[package], name)
    file.module = None
    file.restorers.clear()
    file.handed_out.clear()


def rewind(path: Path, name: str) -> None:
    """Resets the file's random generators to their states before the first build of `name`.

    Call this before every build, so that all copies of the data set draw the same random split.
    """
    file = _files[path]
    if name not in file.restorers:
        file.restorers[name] = state_restorer(module_of(path))
        return
    file.restorers[name]()
    if file.has_drawn and get_worker_info():  # as in `_start_child`
        file.reads_until_reseed = 2


def build(path: Path, name: str, builder: Callable[[], Any]) -> Any:
    """Returns the cached data set `name` of the user's file, calling `builder()` if there is none.

    name: a key from `new_key`. The data set may be dropped before a fork, and is then rebuilt.
    """
    with _lock:
        file = _files[path]
        if name not in file.built:
            draws_from_own_generator(path)  # first record any draws by the file's other data sets
            before = set(file.handles)
            file.built[name] = builder()
            file.builders[name] = builder
            file.opens_when_built |= bool(file.handles - before)
            file.generators = _generators_of(file)
        if file.reads_until_reseed == 1 and file.module:
            worker = get_worker_info()
            seed = worker.seed if worker else os.getpid()
            seed += ranks.rank() << 64  # the workers of all ranks have the same seeds
            reseed_generators(file.module, _datasets_of(file), seed)
        file.reads_until_reseed = max(0, file.reads_until_reseed - 1)
        return file.built[name]


def built_of(path: Path) -> dict[str, Any]:
    """Returns this process's cache {key: data set} for the user's file at `path`."""
    return _files[path].built


def lock() -> AbstractContextManager[bool]:
    """Returns the lock that lets only one thread at a time run the user's code."""
    return _lock


@contextmanager
def running(path: Path, where: str, seed: int) -> Iterator[None]:
    """Context manager for running code from the user's file at `path`.

    In the block, the file can import its local modules, and the global generators are seeded with
    `seed`, so every process draws the same numbers. Any exception is re-raised as a ValueError that
    names `where` and the user's file and line.
    """
    folders = [str(folder) for folder in _files[path].folders]
    with _lock, _seeded(seed), _noting_handles(_files[path]):
        known = set(sys.modules)
        sys.path[:0] = folders
        _inside.depth = getattr(_inside, "depth", 0) + 1
        try:
            yield
        except (Exception, SystemExit) as error:  # SystemExit: from module-level argparse
            reason = _describe(error, path) + name_clash(error, path)
            raise ValueError(f"{where}: {reason}") from error
        finally:
            _inside.depth -= 1
            for folder in set(folders).intersection(sys.path):
                sys.path.remove(folder)
            _note_neighbours(_files[path], sys.modules.keys() - known)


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


def _note_neighbours(file: _File, imported: set[str]) -> None:
    for name in sorted(imported - {file.private_name}):
        location = getattr(sys.modules[name], "__dict__", {}).get("__file__")
        if not isinstance(location, str) or not location.endswith(".py"):
            continue
        top = name.removeprefix(f"{file.private_name}.").partition(".")[0]
        path = Path(location)
        for folder in file.folders:
            if path == folder / f"{top}.py" or path.is_relative_to(folder / top):
                file.neighbours[name] = path


def _forget_namesakes(new: _File) -> None:
    """Unloads other files' local modules, such as `utils`, that would shadow those of `new`."""
    for file in _files.values():
        for name, path in file.neighbours.items():
            top = name.partition(".")[0]
            places = [folder / it for folder in new.folders for it in (top, f"{top}.py")]
            own = [place for place in places if place.exists() and place != new.path]
            if own and file.folders != new.folders and not path.is_relative_to(own[0]):
                sys.modules.pop(name, None)


def _describe(error: BaseException, path: Path) -> str:
    """Formats an exception as one line, with the innermost location in the user's files."""
    text = " ".join(f"{type(error).__name__}: {error}".split())
    if isinstance(error, SyntaxError):
        return f"{error.filename}:{error.lineno}: SyntaxError: {error.msg}"
    folder = _files[path].root
    for call in reversed(traceback.extract_tb(error.__traceback__)):
        file = Path(call.filename)
        is_library = "-packages" in call.filename or file.is_relative_to(ROOT / "common")
        if file == path or (file.is_relative_to(folder) and not is_library):
            return f"{file}:{call.lineno}: {text}"
    return text


# ------------------------------------------------------------------------------ forks


def _handles() -> set[object]:
    """Returns this process's open files and threads, except tqdm's monitor thread."""
    threads = [thread for thread in threading.enumerate() if not isinstance(thread, TMonitor)]
    return {*system.open_files(), *threads}


@contextmanager
def _noting_handles(file: _File) -> Iterator[None]:
    if get_worker_info() is not None:  # a worker starts no workers, so it need not track handles
        yield
        return
    before = _handles()
    try:
        yield
    finally:
        after = _handles()
        file.handles = (file.handles & after) | (after - before)


def _holds_handles(file: _File) -> bool:
    if not system.LISTS_OPEN_FILES:
        return file.module is not None
    return bool(file.handles and file.handles & _handles())


def _datasets_of(file: _File) -> list[Any]:
    built = dict(file.built)  # `_forget` may run at any time
    return [built[name] for name in file.builders if name in built]


def _generators_of(file: _File) -> dict[int, str]:
    datasets = _datasets_of(file)
    return generator_states(file.module, datasets) if file.module and datasets else {}


def draws_from_own_generator(path: Path) -> bool:
    """Whether reading samples has created or advanced a private random generator of the file."""
    file = _files[path]
    if not file.has_drawn:
        file.has_drawn = not _generators_of(file).items() <= file.generators.items()
    return file.has_drawn


def is_built_by_each_worker(path: Path) -> bool:
    """Whether each worker must rebuild the file's data sets, as they hold open files or threads."""
    return system.CAN_FORK and _files[path].opens_when_built


def forks_are_costly() -> bool:
    """Whether starting workers would force a data set to be rebuilt, here or in the workers."""
    return any(file.was_released or _holds_handles(file) for file in _files.values())


def prepare_workers() -> None:
    """Prepares the data sets for forking. Call this before starting workers.

    A data set that opens its files on the first read is replaced by a fresh, unread copy, which the
    workers can share.
    """
    with _lock:
        for file in _files.values():
            if _release_file(file) and not file.opens_when_built:
                for name, builder in file.builders.items():
                    with suppress(ValueError):  # the workers try again, and report it
                        build(file.path, name, builder)


def _release_file(file: _File) -> bool:
    """Drops the data sets of `file`, and its module if needed, to close their files and threads.

    Returns False if none were open.
    """
    for name in file.built.keys() - file.builders.keys():  # the cached last item may hold handles
        file.built.pop(name, None)
    draws_from_own_generator(file.path)  # sets `has_drawn` while the data sets still exist
    if not _holds_handles(file):
        return False
    file.built.clear()
    gc.collect()
    if _holds_handles(file):
        _drop_module(file)
        gc.collect()  # a module and its classes refer to each other
    file.handles = set()
    file.was_released = True
    return True


def _release() -> None:
    """Closes the data sets' files and threads before a fork, also for a user's own DataLoader.

    Does nothing if the data set's own code forks.
    """
    if getattr(_inside, "depth", 0):  # the user's code starts processes of its own
        return
    with _lock:
        for file in _files.values():
            _release_file(file)


def _start_child() -> None:
    """Runs in the child after a fork. Schedules the reseeding of the inherited generators.

    Normally they are reseeded at the first read. If the data set was dropped before the fork, they
    are reseeded at the second: the first read reopens its files, and may draw a seeded split.
    """
    global _lock
    _lock = threading.RLock()  # the old lock may be held by a thread that the child does not have
    if getattr(_inside, "depth", 0):
        return
    for file in _files.values():
        if file.has_drawn:
            file.reads_until_reseed = 2 if file.was_released else 1


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_release, after_in_child=_start_child)


# ------------------------------------------------------------------------------ user imports

_OURS = ("common", "synth", "lbm", "stereo", "moge", "pi3", "mvdiff")


def import_folders(path: Path) -> list[Path]:
    """Returns the folders that the user's file can import from.

    These are the file's folder, the folder above its package, and the working folder.
    """
    working = [] if Path.cwd() == ROOT else [Path.cwd()]
    return list(dict.fromkeys([path.parent, _above_package(path), *working]))


def project_root(path: Path, source: bytes) -> Path:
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


def import_package(path: Path, root: Path) -> str:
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


def name_clash(error: BaseException, path: Path) -> str:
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


# ------------------------------------------------------------------------------ generators
# Forked workers would inherit such a generator in the same state, and all draw the same numbers.

_VISITED = 100_000  # maximum objects to visit; takes 0.2 to 0.8 s on one core of an AMD EPYC
_MEMBERS = 1000  # maximum members to visit per container; longer containers hold data


def generator_states(module: ModuleType, datasets: Iterable[object]) -> dict[int, str]:
    """Returns {id: state} for the random generators that `datasets` or `module` refer to."""
    return {id(generator): state for generator, state in _generators(module, datasets)}


def reseed_generators(module: ModuleType, datasets: Iterable[object], worker_seed: int) -> None:
    """Reseeds the random generators that `datasets` or `module` refer to, for one data worker.

    The new seed depends on the generator's state and `worker_seed`, so a generator that the user
    has seeded stays reproducible.
    """
    for generator, state in list(_generators(module, datasets)):
        seed = int.from_bytes(hashlib.sha256(f"{worker_seed} {state}".encode()).digest()[:7], "big")
        if isinstance(generator, torch.Generator):
            generator.manual_seed(seed)
        elif isinstance(generator, random.Random):
            random.Random.seed(generator, seed)
        else:
            generator.state = type(generator)(seed).state


def state_restorer(module: ModuleType) -> Callable[[], None]:
    """Returns a function that restores the generators of `module` to their current states."""
    setters = []
    for generator, _ in _generators(module, ()):
        if isinstance(generator, torch.Generator):
            setters.append(partial(generator.set_state, generator.get_state()))
        elif isinstance(generator, random.Random):
            state = random.Random.getstate(generator)
            setters.append(partial(random.Random.setstate, generator, state))
        else:
            setters.append(partial(setattr, generator, "state", generator.state))

    def restore() -> None:
        for setter in setters:
            setter()

    return restore


def _generators(module: ModuleType, datasets: Iterable[object]) -> Iterator[tuple[Any, str]]:
    for value in _reachable(module, datasets):
        kind = type(value)  # `isinstance` would run the code of lazy proxies
        if issubclass(kind, np.random.BitGenerator):
            yield value, str(value.state)  # type: ignore
        elif issubclass(kind, torch.Generator):
            yield value, str(value.get_state().tolist())  # type: ignore
        elif issubclass(kind, random.Random):
            yield value, str(random.Random.getstate(value))  # type: ignore


def _reachable(module: ModuleType, datasets: Iterable[object]) -> Iterator[object]:
    """Yields the objects that are reachable from `datasets` and the globals of `module`.

    Skips other modules, their classes, and the global generators (which are seeded anyway).
    """
    modules = [it for it in list(sys.modules.values()) if issubclass(type(it), ModuleType)]
    namespaces = [object.__getattribute__(it, "__dict__") for it in modules]
    shared = [random.seed.__self__, np.random.rand.__self__, torch.default_generator]  # type: ignore
    seen = {id(it) for it in (*modules, *namespaces, *shared)}
    # Objects with few siblings come first, so that long lists of data cannot hide a generator
    groups = [(1, 0, [*datasets, *vars(module).values()])]
    count = 0
    while groups and count < _VISITED:
        siblings, _, values = heappop(groups)
        for value in values:
            count += 1
            is_foreign = issubclass(type(value), type) and value.__module__ != module.__name__
            if id(value) in seen or is_foreign:
                continue
            seen.add(id(value))
            yield value
            if members := list(_members(value)):
                heappush(groups, (siblings * len(members), count, members))


def _members(value: object) -> Iterable[object]:
    if type(value) is dict:
        return islice(value.values(), _MEMBERS)
    if type(value) in (list, tuple, set):
        return islice(value, _MEMBERS)  # type: ignore
    return gc.get_referents(value)[:_MEMBERS]
