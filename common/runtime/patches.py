"""Keeps monkey patches working after a part of a module has moved to another one."""

import sys
from types import ModuleType


def forward_patches(name: str, successor: ModuleType) -> None:
    """Repeat assignments to the module `name` in `successor`, for the names that they share.

    A moved function looks up its globals in its new module. Without this, a program that replaces
    `eval.load_model` would silently stop affecting `eval.open_model`.
    """
    module = sys.modules[name]
    shared = {key for key in vars(module).keys() & vars(successor) if not key.startswith("__")}

    class Forwarding(ModuleType):
        def __setattr__(self, key: str, value: object) -> None:
            super().__setattr__(key, value)
            if key in shared:
                setattr(successor, key, value)

    module.__class__ = Forwarding
