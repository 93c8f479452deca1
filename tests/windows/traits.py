"""What only Windows does, under Windows: locks, files in use, drives, quotes, memory."""

import os
import subprocess
import sys
import threading
from pathlib import Path

from common import checkpoint, memory, system
from common.files import disk, storage
from common.files.disk import safe_join
from common.files.frames import result_names

folder = Path("traits")
second = "import pathlib, sys; sys.path[0] = ''; from common.files import disk"
second += "; disk.locking_run(pathlib.Path('traits')).__enter__()"
pipes = {"stdin": subprocess.DEVNULL, "capture_output": True}
with disk.locking_run(folder):
    refusal = subprocess.run([sys.executable, "-c", second], **pipes).stderr
    assert f"pid {os.getpid()}".encode() in refusal

checkpoint.write(folder / "latest.pt", {"step": 1})
viewer = open(folder / "latest.pt", "rb")  # noqa: SIM115
threading.Timer(0.5, viewer.close).start()
checkpoint.write(folder / "latest.pt", {"step": 2})
assert viewer.closed and checkpoint.read(folder / "latest.pt")["step"] == 2

assert result_names([Path("C:/a/x.jpg"), Path("D:/a/x.jpg")]) == ["C_a_x_jpg", "D_a_x_jpg"]
assert result_names([Path("C:/a/x.jpg"), Path("C:/b/x.jpg")]) == ["a_x_jpg", "b_x_jpg"]
for outside in ("D:x", "\\x", "..\\x"):
    try:
        safe_join("C:/root", outside)
    except ValueError:
        continue
    raise AssertionError(outside)

assert system.command(Path("workspace/run")) == "workspace\\run"
assert system.command("my run") == '"my run"'
assert 1e8 < system.peak_memory() < 1e11 and 1e7 < memory.free_memory() < 1e13

import fsspec

for path in Path("my data", "ü", "moge packed").iterdir():  # as in a store
    fsspec.filesystem("memory").pipe(f"/set/{path.name}", path.read_bytes())
root = storage.open_root("memory://set")
assert "meta.json" in storage.list_files(root / "train" / "0000")
