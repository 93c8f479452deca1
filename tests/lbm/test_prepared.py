"""lbm/prepared.py: the copies of `prepare` are read, but never instead of changed originals."""

import os
import shutil
from pathlib import Path

import numpy as np
import pytest
from lbm_clips import FRAMES, OPTIONS, POINTS, TRUTH, content, same, save
from lbm_clips import two as two
from runs import call

from common import data
from common.files import storage
from common.files.images import read_image
from common.files.outputs import InTheWay
from lbm import readers
from lbm.dataset import KubricDataset
from lbm.prepared import MADE_FROM
from lbm.readers import load_frames, load_tracks
from lbm.tools import data as tools


@pytest.mark.expensive
def test_prepared_is_exact_and_jpeg_is_close(two, tmp_path):
    exact, close = tmp_path / "exact", tmp_path / "close"
    assert call(tools.main, "prepare", two, "--out", exact, "--workers", "2") == 0
    assert call(tools.main, "prepare", two, "--out", close, "--quality", "95") == 0
    files = {path.name for path in exact.glob("[!.]*/*")}
    assert files == {"frames.npy", "0000.npz", "0001.npz"}
    png, raw, jpeg = (KubricDataset(root, seed=4, **OPTIONS) for root in (two, exact, close))
    for position in range(6):
        a, b, c = (clips.read(position) for clips in (png, raw, jpeg))
        assert same(a, b) and same(a, c, TRUTH)
        assert np.abs(a["video"].astype(int) - c["video"]).mean() < 2
    words = ("check", close, "--out", str(tmp_path / "sheet.png"), "--data.frames", "8")
    assert call(tools.main, *words) == 0
    assert call(tools.main, *words[:-2]) == 1  # by the training's settings: 24 frames

    before = (exact / "0000" / "frames.npy").stat().st_mtime_ns
    tools.prepare(two, exact)
    assert (exact / "0000" / "frames.npy").stat().st_mtime_ns == before  # nothing is done twice
    file = exact / "0000" / "frames.npy"
    file.write_bytes(file.read_bytes()[:-10])
    with pytest.raises(ValueError, match=r"frames\.npy"):
        raw.sample("0000", data.rng(0, 0))


@pytest.mark.parametrize("quality", [0, 95])
def test_prepared_clips_are_their_files_from_any_start(two, quality):
    """`visibility` is true where a point is hidden. So is a point that is not known."""
    truth = content(two / "0000")
    known = np.tri(POINTS, FRAMES, dtype=bool)
    save(two / "0000", truth | {"known": known})
    tools.prepare(two, two, quality)
    images = np.stack([read_image(two / f"0000/frames/00{t}.png") for t in (3, 4)]).astype(int)
    for original in (True, False):
        error = np.abs(load_frames(two / "0000", FRAMES, 3, 2, original) - images).mean()
        assert error <= (2 if quality and not original else 0)
        wanted = truth["coords"], truth["visibility"] | ~known, known
        assert all(map(np.array_equal, load_tracks(two / "0000", original), wanted))
        (two / "0000/0000.npy").unlink(missing_ok=True)  # the copy does without it


def test_prepare_reports_what_it_cannot_read(two, capsys):
    (two / "0001/frames/003.png").write_bytes(b"not a picture")
    assert call(tools.main, "prepare", two) == 1
    assert "003.png" in capsys.readouterr().out
    assert [path.parent.name for path in two.glob("*/frames.npy")] == ["0000"]


def write(root: Path, value: int) -> Path:
    """A sequence whose pixels and coordinates all have this value."""
    flags = np.ones((3, 4), bool)
    video, tracks = np.full((3, 16, 16, 3), value, np.uint8), np.full((3, 4, 2), value, np.float32)
    tools.write_sequence(root / "a", video, tracks, flags, flags)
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
    tools.prepare(tmp_path, quality=quality)
    write(tmp_path, 12)
    for path in [folder / "a.npy", *folder.glob("frames/*")]:
        os.utime(path, (1e9, 1e9))
    assert read(folder) == (12, 12)
    assert tools.prepare(tmp_path, quality=quality) == []
    only_copies()
    assert read(folder) == (12, 12)


def test_copies_are_read_after_cp_in_a_pack_and_without_originals(tmp_path, only_copies):
    folder = write(tmp_path / "set", 10)
    tools.prepare(folder.parent)
    shutil.copytree(folder.parent, tmp_path / "cp", copy_function=shutil.copyfile)
    assert call(tools.main, "pack", tmp_path / "cp", tmp_path / "pack") == 0
    shutil.rmtree(folder / "frames")
    assert tools.prepare(folder.parent) == []
    (folder / "a.npy").unlink()
    assert tools.prepare(folder.parent) == []
    only_copies()
    for root in (folder.parent, tmp_path / "cp", storage.open_root(tmp_path / "pack")):
        assert read(root / "a") == (10, 10)


def test_an_outdated_copy_is_not_packed(tmp_path):
    folder = write(tmp_path / "set", 10)
    tools.prepare(folder.parent)
    write(folder.parent, 12)
    with pytest.raises(ValueError, match=r"set/a .*prepare"):
        call(tools.main, "pack", folder.parent, tmp_path / "pack")


def test_a_copy_of_an_earlier_version_is_read_only_without_its_originals(tmp_path):
    folder = write(tmp_path, 10)
    tools.prepare(tmp_path)
    (folder / MADE_FROM).unlink()
    write(tmp_path, 12)
    assert read(folder) == (12, 12)
    shutil.rmtree(folder / "frames")
    (folder / "a.npy").unlink()
    assert read(folder) == (10, 10)


def test_copies_elsewhere_follow_a_moved_set_but_not_another_one(tmp_path):
    out = tmp_path / "out"
    tools.prepare(write(tmp_path / "first", 10).parent, out)
    moved = (tmp_path / "first").rename(tmp_path / "moved")
    with pytest.raises(InTheWay, match="other"):
        tools.prepare(write(tmp_path / "other", 12).parent, out)
    assert tools.prepare(moved, out, quality=95) == [] and read(out / "a") == (10, 10)


def test_a_users_npz_is_not_passed_over_for_an_older_npy(tmp_path):
    folder = write(tmp_path, 10)
    coords, hidden, known = load_tracks(folder)
    np.savez(folder / "a.npz", coords=coords, visibility=hidden, known=known)
    assert read(folder) == (10, 10)
    np.savez(folder / "a.npz", coords=coords + 2, visibility=hidden, known=known)
    with pytest.raises(ValueError, match=r"a\.npz.*a\.npy"):
        load_tracks(folder)


def test_a_pack_is_prepared_only_into_another_folder(tmp_path):
    call(tools.main, "pack", write(tmp_path / "set", 10).parent, tmp_path / "pack")
    with pytest.raises(ValueError, match="--out"):
        tools.prepare(tmp_path / "pack")
    assert tools.prepare(tmp_path / "pack", tmp_path / "out") == []
