"""Imitations of mounts that remember missing names, or that cannot append."""

import builtins
import errno
import io
import os
from importlib import import_module
from pathlib import Path
from unittest import mock

import pytest
import runs
from repetitions import one_of
from sources import ALL, OPTIONS
from sources import project as project
from trivial_runs import files_in
from trivial_runs import home as home
from trivial_runs import train as train

from common import checkpoint
from common.files import disk


@pytest.mark.parametrize("stale", [".", "run"])
def test_a_name_that_nfs_remembers_as_missing_is_found(stale, train, monkeypatch):
    """It forgets that a name was missing when the folder with that name is opened."""
    train(max_steps=2)
    scandir, steps_in = os.scandir, checkpoint.steps_in
    opened = set()
    looks = []

    def open_folder(path="."):
        if isinstance(path, str | Path):
            opened.add(os.path.abspath(path))
        return scandir(path)

    def visible_steps(folder: Path) -> list[int]:
        looks.append(os.path.abspath(stale) in opened)
        return steps_in(folder) if looks[-1] else []

    monkeypatch.setattr(os, "scandir", open_folder)
    monkeypatch.setattr(checkpoint, "steps_in", visible_steps)
    outcome = train(max_steps=3)
    assert looks[0] and outcome.refusal == "" and list(outcome.weights) == [3]


def test_the_folder_above_a_workspace_need_not_be_listable(train, monkeypatch):
    scandir = os.scandir

    def open_folder(path="."):
        if isinstance(path, str | Path) and os.path.abspath(path) == os.path.abspath("users"):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))
        return scandir(path)

    Path("users").mkdir()
    monkeypatch.setattr(os, "scandir", open_folder)
    for step in (1, 2):
        assert list(train(workspace="users/run", max_steps=step).weights) == [step]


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


def forbid_appending(monkeypatch, mount: Path) -> None:
    """As rclone's default mount: a file with content cannot be opened to append to it."""
    real = io.open

    def opening(path, mode="r", *arguments, **options):
        is_appending = str(path).startswith(f"{mount}/") and mode[0] == "a"
        if is_appending and os.path.exists(path) and os.path.getsize(path):
            raise OSError(errno.EPERM, os.strerror(errno.EPERM), str(path))
        return real(path, mode, *arguments, **options)

    for owner in (builtins, io, Path):
        monkeypatch.setattr(owner, "open", opening)


@pytest.mark.parametrize("system", one_of(ALL, "moge"))
def test_convert_refuses_a_mount_that_cannot_append(project, monkeypatch):
    project.add("a", "b")
    forbid_appending(monkeypatch, project.out)
    words = ["convert", project.source, project.out, *OPTIONS.get(project.system, [])]
    line = runs.script(f"{project.system}/tools/data.py", *words, code=2).splitlines()[-1]
    assert str(project.out) in line and "--vfs-cache-mode" in line


@pytest.mark.parametrize("system", ["moge"])
def test_a_set_is_converted_elsewhere_and_packed_there(project, tmp_path, monkeypatch):
    project.add("a", "b")
    packed = tmp_path / "mount/packed"
    forbid_appending(monkeypatch, packed.parent)
    project.convert()
    assert runs.call(import_module("moge.tools.data").main, "pack", project.out, packed) == 0
    image = (project.out / "a/0000/image.jpg").read_bytes()
    assert any(image in content for content in files_in(packed).values())
