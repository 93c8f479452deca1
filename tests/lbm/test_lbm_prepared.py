"""The copies of lbm's `tools/data.py prepare` are read, but never instead of changed originals."""

import os
import shutil
from pathlib import Path

import numpy as np
import pytest
from runs import call

from common.files import storage
from common.files.outputs import InTheWay
from lbm import readers
from lbm.prepared import MADE_FROM
from lbm.readers import load_frames, load_tracks
from lbm.tools import data as tool


def write(root: Path, value: int) -> Path:
    """A sequence whose pixels and coordinates all have this value."""
    flags = np.ones((3, 4), bool)
    video, tracks = np.full((3, 16, 16, 3), value, np.uint8), np.full((3, 4, 2), value, np.float32)
    tool.write_sequence(root / "a", video, tracks, flags, flags)
    return root / "a"


def read(folder: Path) -> tuple[float, float]:
    return load_frames(folder, 3).mean(), load_tracks(folder)[0].mean()


@pytest.fixture
def only_copies(monkeypatch):
    """Call it to make the reading of an original fail."""

    def forbid():
        for name in ("read_image", "load_npy"):
            monkeypatch.setattr(readers, name, lambda path: pytest.fail(f"{path} is read"))

    return forbid


@pytest.mark.parametrize("quality", [0, 95])
def test_corrected_originals_are_read_even_if_they_are_older(tmp_path, quality, only_copies):
    folder = write(tmp_path, 10)
    tool.prepare(tmp_path, quality=quality)
    write(tmp_path, 12)
    for path in [folder / "a.npy", *folder.glob("frames/*")]:
        os.utime(path, (1e9, 1e9))
    assert read(folder) == (12, 12)
    assert tool.prepare(tmp_path, quality=quality) == []
    only_copies()
    assert read(folder) == (12, 12)


def test_copies_are_read_after_cp_in_a_pack_and_without_originals(tmp_path, only_copies):
    folder = write(tmp_path / "set", 10)
    tool.prepare(folder.parent)
    shutil.copytree(folder.parent, tmp_path / "cp", copy_function=shutil.copyfile)
    assert call(tool.main, "pack", tmp_path / "cp", tmp_path / "pack") == 0
    shutil.rmtree(folder / "frames")
    assert tool.prepare(folder.parent) == []
    (folder / "a.npy").unlink()
    assert tool.prepare(folder.parent) == []
    only_copies()
    for root in (folder.parent, tmp_path / "cp", storage.open_root(tmp_path / "pack")):
        assert read(root / "a") == (10, 10)


def test_an_outdated_copy_is_not_packed(tmp_path):
    folder = write(tmp_path / "set", 10)
    tool.prepare(folder.parent)
    write(folder.parent, 12)
    with pytest.raises(ValueError, match=r"set/a .*prepare"):
        call(tool.main, "pack", folder.parent, tmp_path / "pack")


def test_a_copy_of_an_earlier_version_is_read_only_without_its_originals(tmp_path):
    folder = write(tmp_path, 10)
    tool.prepare(tmp_path)
    (folder / MADE_FROM).unlink()
    write(tmp_path, 12)
    assert read(folder) == (12, 12)
    shutil.rmtree(folder / "frames")
    (folder / "a.npy").unlink()
    assert read(folder) == (10, 10)


def test_copies_elsewhere_follow_a_moved_set_but_not_another_one(tmp_path):
    out = tmp_path / "out"
    tool.prepare(write(tmp_path / "first", 10).parent, out)
    moved = (tmp_path / "first").rename(tmp_path / "moved")
    with pytest.raises(InTheWay, match="other"):
        tool.prepare(write(tmp_path / "other", 12).parent, out)
    assert tool.prepare(moved, out, quality=95) == [] and read(out / "a") == (10, 10)


def test_a_users_npz_is_not_passed_over_for_an_older_npy(tmp_path):
    folder = write(tmp_path, 10)
    coords, hidden, known = load_tracks(folder)
    np.savez(folder / "a.npz", coords=coords, visibility=hidden, known=known)
    assert read(folder) == (10, 10)
    np.savez(folder / "a.npz", coords=coords + 2, visibility=hidden, known=known)
    with pytest.raises(ValueError, match=r"a\.npz.*a\.npy"):
        load_tracks(folder)


def test_a_pack_is_prepared_only_into_another_folder(tmp_path):
    call(tool.main, "pack", write(tmp_path / "set", 10).parent, tmp_path / "pack")
    with pytest.raises(ValueError, match="--out"):
        tool.prepare(tmp_path / "pack")
    assert tool.prepare(tmp_path / "pack", tmp_path / "out") == []
