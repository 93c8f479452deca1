"""Keep a set that `convert` of a released version has written, for tests/stored.

python tests/released/converted.py CHECKOUT VERSION

VERSION/SYSTEM/converted.tar.xz holds sources/b, c and d, and set/, in which d is held out.
"""

import sys
import tarfile
import tempfile
from pathlib import Path

from make import HERE, hide_paths, run

sys.path[:0] = [str(HERE.parents[1]), str(HERE.parent / "support")]
from changing_sources import SYSTEMS


def main(checkout: str, version: str) -> None:
    with tempfile.TemporaryDirectory() as folder:
        commands = []
        for system, (write, _, options, _, vals) in SYSTEMS.items():
            home = Path(folder, system)
            for number, name in enumerate("bcd"):
                write(home / "sources" / name, number, 0)
            words = [home / "sources", home / "set", *options.split()]
            words += [f"--val={val}" for val in vals[:1]]
            commands.append([f"{system}/tools/data.py", "convert", *words])
        run(Path(checkout), commands)
        hide_paths(Path(folder))
        for system in SYSTEMS:
            archive = HERE / version / system / "converted.tar.xz"
            with tarfile.open(archive, "w:xz") as file:
                for name in ("sources", "set"):
                    file.add(Path(folder, system, name), name)


if __name__ == "__main__":
    main(*sys.argv[1:])
