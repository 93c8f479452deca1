"""Multi-view diffusion."""

from contextlib import suppress
from pathlib import Path

__path__.append(str(Path(__file__).with_name("compat")))  # module paths of released versions

if "." in __name__:  # copied into a package of another project
    with suppress(ImportError):  # the network alone, without common/
        from ..common.vendored import use_common_beside

        use_common_beside(__name__)
