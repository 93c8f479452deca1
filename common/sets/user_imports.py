"""Finds the package and import folders of a user's data set file, so that its imports work."""

import re
import sys
from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import find_spec, module_from_spec
from pathlib import Path
from types import ModuleType

from ..files.disk import tell_once
from ..runtime.errors import ROOT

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
