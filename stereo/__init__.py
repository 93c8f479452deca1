"""FoundationStereo, stereo matching."""

from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING

if "." in __name__:  # this folder was copied into another project's package
    with suppress(ImportError):  # common/ is absent if only the network was copied
        from ..common.vendored import use_common_beside

        use_common_beside(__name__)

# ------------------------------------------------------------------------------ released names

_COMPAT = Path(__file__).with_name("compat")  # the former paths of modules that have moved
__path__.append(str(_COMPAT))

if not TYPE_CHECKING:  # a type checker would accept any name

    def __getattr__(name):
        """Imports the module `name` from compat/ on first access, for backward compatibility."""
        if name not in [path.stem for path in _COMPAT.glob("[!_]*")]:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return import_module(f".{name}", __name__)
