"""Finds the files that hide each other after a new version was copied over an old one."""

import os
import sys
from pathlib import Path

_FOLDERS = ("common", "lbm", "stereo", "moge", "pi3", "mvdiff")


def warn_of_hidden_files(root: Path) -> None:
    """Print a line for each kind of fault in the project's folders under `root`."""
    if os.environ.get("LOCAL_RANK", "0") != "0":
        return
    stale, hidden = [], []
    for folder in (root / name for name in _FOLDERS):
        former = {path.stem for path in folder.glob("compat/[!_]*.py")}
        if not former:  # not copied, or a namesake in the host project
            continue
        for path in sorted(folder.glob("[!_]*.py")):
            if (folder / path.stem / "__init__.py").exists():
                hidden.append(f"{folder.name}/{path.name}")
            elif path.stem in former:
                stale.append(f"{folder.name}/{path.name}")
    if stale:
        fault = "this version does not use that path, as the module of that name has moved"
        remedy = "carry any edits over (compat/ has the new path), then delete or rename the file"
        print(f"WARNING: {_listed(stale)}: {fault}; {remedy}", file=sys.stderr)
    if hidden:
        fault = "cannot be imported, as this version has a subfolder of that name"
        print(f"WARNING: {_listed(hidden)}: {fault}; rename the file", file=sys.stderr)


def _listed(names: list[str]) -> str:
    more = f" and {len(names) - 3} more" if len(names) > 3 else ""
    return ", ".join(names[:3]) + more
