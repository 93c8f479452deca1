"""One process at a time writes a folder. A lock ends with its process, even after SIGKILL."""

import os
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

from ..runtime import system
from .outputs import RECORDS, Outputs


def lock(folder: Path, refusal: str = "") -> IO[str]:
    """Take the folder for this process; ValueError naming the host and process that hold it. Keep
    the file that is returned: the lock ends with it or the process; no worker inherits it.
    """
    folder.mkdir(parents=True, exist_ok=True)
    file = open(folder / "lock", "a+", encoding="utf-8", errors="replace")  # noqa: SIM115
    try:
        system.lock_file(file)
    except (BlockingIOError, PermissionError):
        holder = f"{folder} is in use by another run"
        with file, suppress(OSError):  # SMB does not let others read a locked file
            file.seek(0)
            holder += f" ({file.read()})"
        raise ValueError(refusal or f"{holder}: stop it or choose another workspace") from None
    except OSError as error:
        print(f"WARNING: {folder} is not locked: {error}", file=sys.stderr)  # by its file system
    file.seek(0)
    if file.read(5) not in ("", "host "):
        file.close()
        fault = f"{folder / 'lock'} is not a run's lock file"
        raise ValueError(f"{fault}: rename it, or choose another workspace")
    file.seek(0)
    file.truncate()
    print(f"host {socket.gethostname()} pid {os.getpid()}", end="", file=file, flush=True)
    return file


@contextmanager
def locked(folder: str | Path) -> Iterator[None]:
    """`lock` for the output folder of a data tool. It leaves neither a file nor an empty folder."""
    Outputs(folder, "").check([])
    path = Path(folder, RECORDS, "lock")
    new_folders = [it for it in Path(folder, RECORDS).parents if not it.exists()]
    refusal = f"{folder} is being written by another command: wait for it, or choose another folder"
    file = lock(path.parent, refusal)
    try:
        if not (path.exists() and os.path.samestat(path.stat(), os.fstat(file.fileno()))):
            file = lock(path.parent, refusal)  # the last command removed it just now
        yield
    finally:
        with suppress(OSError):  # the folders are not empty
            system.remove_and_close(path, file)
            for empty in (path.parent, *new_folders):
                empty.rmdir()
