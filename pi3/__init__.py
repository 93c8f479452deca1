"""Pi3, cameras and points of many images."""

import sys
import traceback
from contextlib import suppress
from pathlib import Path
from types import TracebackType

__path__.append(str(Path(__file__).with_name("compat")))  # module paths of released versions

if "." in __name__:  # copied into a package of another project
    with suppress(ImportError):  # the network alone, without common/
        from ..common.vendored import use_common_beside

        use_common_beside(__name__)

_USUAL_HOOK = sys.excepthook


def _report_missing_common(
    kind: type[BaseException], error: BaseException, trace: TracebackType | None
) -> None:
    """End with one line if a file of this folder fails to import common/."""
    folder = Path(__file__).resolve().parent
    if isinstance(error, ImportError) and (error.name or "").split(".")[0] == "common":
        importer = Path(traceback.extract_tb(trace)[-1].filename).resolve()
        if importer.is_relative_to(folder):
            remedy = f"copy it to {folder.with_name('common')}, or use plain.py, which runs alone"
            print(f"error: {importer} needs the repository's common/: {remedy}", file=sys.stderr)
            if not hasattr(sys, "ps1"):  # an interactive session stays open
                sys.exit(2)
    _USUAL_HOOK(kind, error, trace)


# Not an error yet: plain.py, model.py, loss.py, metrics.py and nets/ work without common/
if not Path(__file__).parent.with_name("common").joinpath("vendored.py").exists():
    sys.excepthook = _report_missing_common
