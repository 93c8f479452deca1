"""Keeps monkey patches and imports working after a part of a module has moved to another one."""

import sys
from importlib import import_module
from types import ModuleType

_PARENT = __name__.removesuffix("common.runtime.patches")  # such as "trainers3d."


def forward_patches(name: str, *successors: ModuleType) -> None:
    """Makes a monkey patch of the module `name` also apply to `successors`, where its code moved.

    Only attributes that both modules have are forwarded. A moved function looks up its globals in
    its new module. Without this, a program that replaces `eval.load_model` would silently stop
    affecting `eval.open_model`.
    """
    module = sys.modules.get(name)
    if module is None:  # a script that was loaded by path, and is not in sys.modules
        return
    keys = {key for key in vars(module) if not key.startswith("__")}
    shared = {successor: keys & vars(successor).keys() for successor in successors}

    class Forwarding(ModuleType):
        def __setattr__(self, key: str, value: object) -> None:
            super().__setattr__(key, value)
            for successor in successors:
                if key in shared[successor]:
                    setattr(successor, key, value)

    module.__class__ = Forwarding


def import_on_demand(namespace: dict[str, object], **homes: str) -> None:
    """Keeps names available that a module no longer imports, by importing them on first access.

    namespace: the module's `globals()`.
    homes: {name: the module that defines it}, such as "common.log" or ".dataset". If the name is
    itself a module, give that module's path.
    """

    def find(name: str) -> object:
        if name not in homes:
            raise AttributeError(f"module {namespace['__name__']!r} has no attribute {name!r}")
        home = homes[name] if homes[name].startswith(".") else _PARENT + homes[name]
        module = import_module(home, str(namespace["__package__"]))
        return module if home.endswith(f".{name}") else getattr(module, name)

    namespace["__getattr__"] = find
