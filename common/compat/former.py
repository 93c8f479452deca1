"""What folders that were copied from 776e621 call to keep their old names. Today's use compat/."""

import sys
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any


def moved_from(module: str, *places: str) -> Callable[[str], Any]:
    """A `__getattr__` for a module of which parts stand in other modules today, such as .errors."""
    package = module.rpartition(".")[0]

    def find(name: str) -> Any:
        if not name.startswith("__"):
            for place in places:
                today = import_module(place, package)
                if hasattr(today, name):
                    return getattr(today, name)
        raise AttributeError(f"module '{module}' has no attribute '{name}'")

    return find


def moved(package: str, **renamed: str) -> None:
    """Let modules of a package be imported by their names in earlier versions, {old: today's}, and
    without the inner folder where they are today.
    """
    parent = import_module(package)
    folder = Path(str(parent.__file__)).parent
    inner = {path.stem: f"{path.parent.name}.{path.stem}" for path in folder.glob("*/[!_]*.py")}
    for old, today in (inner | renamed).items():
        if not (folder / f"{old}.py").exists():
            module = ModuleType(f"{package}.{old}")
            vars(module)["__getattr__"] = moved_from(module.__name__, f".{today}")
            module.__file__ = parent.__file__  # where it comes from, for what tidies sys.modules
            sys.modules[module.__name__] = module
            setattr(parent, old, module)
