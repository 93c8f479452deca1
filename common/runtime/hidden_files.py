"""Finds stale modules that were left behind by copying an upgrade over the old folders."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path

_FOLDERS = ("common", "lbm", "stereo", "moge", "pi3", "mvdiff")


def warn_of_hidden_files(root: Path) -> None:
    """Warns about stale and shadowed modules in the project's folders under `root`."""
    if os.environ.get("LOCAL_RANK", "0") != "0":
        return
    stale, hidden = [], []
    for folder in (root / name for name in _FOLDERS):
        if not (folder / "compat").is_dir():  # absent, or the host project's folder of that name
            continue
        stale += _left_behind(folder)
        for path in sorted(folder.glob("[!_]*.py")):
            if (folder / path.stem / "__init__.py").exists():
                hidden.append(path)
    if stale:
        fault = "no longer used, because the module with that name has moved"
        remedy = "carry any edits over (compat/ has the new path), then delete or rename it"
        print(f"WARNING: {_listed(stale, root)}: {fault}; {remedy}", file=sys.stderr)
    if hidden:
        fault = "cannot be imported, because this version has a subfolder with the same name"
        print(f"WARNING: {_listed(hidden, root)}: {fault}; rename the file", file=sys.stderr)


def _left_behind(folder: Path) -> Iterator[Path]:
    """Yields leftover files and packages in `folder`, at the old paths of modules that have moved.

    The old paths are listed by compat/, in `folder` and in each of its subfolders.
    """
    for compat in [folder / "compat", *sorted(folder.glob("*/compat"))]:
        for forwarder in sorted(compat.rglob("[!_]*.py")):
            former = compat.parent / forwarder.relative_to(compat)
            if former.exists():
                yield former
            elif (former.with_suffix("") / "__init__.py").exists():
                yield former.with_suffix("")


def _listed(paths: list[Path], root: Path) -> str:
    names = [path.relative_to(root).as_posix() for path in paths]
    more = f" and {len(names) - 3} more" if len(names) > 3 else ""
    return ", ".join(names[:3]) + more
