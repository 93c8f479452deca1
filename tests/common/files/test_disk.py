"""common/files/disk.py: paths, files that appear whole, and locks, also on network disks."""

import errno
import os
import subprocess
import sys
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
from PIL import Image
from runs import ROOT

from common.files import disk
from common.files.disk import replacing, safe_join
from common.files.outputs import locked


@pytest.mark.parametrize(
    "bad", ["../x", "a/../../x", "/outside/x", "a/b/../../..", "..", "x\0y", "a/../../root2/x"]
)
def test_paths_that_leave_the_root_are_refused(tmp_path, bad):
    with pytest.raises(ValueError, match="outside"):
        safe_join(tmp_path / "root", bad)


@pytest.mark.parametrize(
    ("relative", "want"),
    [("a/b.png", "a/b.png"), ("./a//b", "a/b"), ("a/../b", "b"), ("..a/b", "..a/b")],
)
def test_paths_inside_the_root_are_joined(tmp_path, relative, want):
    assert safe_join(tmp_path, relative) == tmp_path / want


def test_a_single_file_is_replaced_once_it_is_complete(tmp_path):
    path = tmp_path / "model.onnx"
    path.write_text("good")
    with pytest.raises(SystemExit), replacing(path) as new:
        new.write_text("bad")
        raise SystemExit
    assert list(tmp_path.iterdir()) == [path] and path.read_text() == "good"
    with replacing(path) as new:
        new.write_text("better")
    assert list(tmp_path.iterdir()) == [path] and path.read_text() == "better"
    with replacing(Path(os.devnull)) as new:
        assert new == Path(os.devnull)


def test_two_jobs_with_one_process_id_can_write_the_same_file(tmp_path):
    """Containers number their processes alike."""

    def interrupted():
        yield b"first "
        disk.write_whole(tmp_path / "file", [b"the second job"])
        yield b"job"

    disk.write_whole(tmp_path / "file", interrupted())
    assert {it.name: it.read_bytes() for it in tmp_path.iterdir()} == {"file": b"first job"}


def test_the_holder_of_a_lock_is_named_until_it_ends(tmp_path):
    with disk.locking_run(tmp_path):
        for _ in range(2):  # a refusal leaves the lock in place
            with pytest.raises(ValueError, match=f"pid {os.getpid()}"), disk.locking_run(tmp_path):
                pass
    with disk.locking_run(tmp_path):
        assert (tmp_path / "lock").read_text().endswith(f"pid {os.getpid()}")


@pytest.mark.parametrize(
    ("call", "number"),
    [("os.fsync", errno.EINVAL), ("fcntl.flock", errno.ENOSYS), ("fcntl.flock", errno.ENOLCK)],
)
def test_a_run_starts_on_a_mount_without_fsync_or_locks(call, number, tmp_path, monkeypatch):
    monkeypatch.setattr(call, mock.Mock(side_effect=OSError(number, os.strerror(number))))
    for _ in range(2):
        with disk.locking_run(tmp_path):
            assert (tmp_path / "lock").read_text().endswith(f"pid {os.getpid()}")
        (tmp_path / ".lock").write_text("1\nanother-node\n")  # as a killed run leaves it


def test_a_lock_file_that_cannot_be_opened_still_refuses(tmp_path, monkeypatch):
    """As on SMB, while another machine has the lock."""
    denied = PermissionError(errno.EACCES, "Permission denied")
    monkeypatch.setattr("filelock.FileLock.acquire", mock.Mock(side_effect=denied))
    for lock in (disk.locking_run, locked):
        with pytest.raises((ValueError, PermissionError)), lock(tmp_path):
            pass


@pytest.mark.parametrize("ending", ["bmp", "tiff", "ppm"])
def test_uncompressed_images_with_equal_middle_rows_differ(ending, tmp_path):
    image = np.zeros((200, 200, 3), np.uint8)
    for number in range(2):
        image[0] = number
        Image.fromarray(image).save(tmp_path / f"{number}.{ending}")
    assert len({disk.image_id(path) for path in tmp_path.iterdir()}) == 2


def test_it_imports_no_large_package():
    code = "import sys, common.files.disk; assert not {'torch', 'fsspec', 'numpy'} & {*sys.modules}"
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=True)
