"""common/files/storage.py: listing and reading. No cache serves a file's old content, and an
unchanged file is read once.
"""

import json
import os
import re
import shutil
from pathlib import Path
from unittest import mock

import cv2
import numpy as np
import pytest

from common import scope
from common.files import packed, storage
from common.files.cameras import read_camera
from common.files.disk import write_bytes
from common.files.images import read_png16
from common.rgbd import frames, scenes, tartanair
from common.tools import commands
from lbm.readers import load_npy, load_pickle
from mvdiff.inference.masks import find_mask
from pi3.layouts import eth3d, nrgbd, re10k, tum
from stereo import calibration
from synth.mvdiff import read_fitted


def write(path: Path, content: str | np.ndarray) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    if isinstance(content, str):
        path.write_text(content)
    elif path.suffix == ".npy":
        np.save(path, content)
    else:
        assert cv2.imwrite(str(path), content)
    return path


def age(folder: Path, time: int = 1_000_000) -> None:
    """Make all files old, so that only their time stamps can tell a change."""
    for path in (folder, *folder.rglob("*")):
        os.utime(path, (time, time))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
def test_text_keeps_its_umlauts(encoding, tmp_path):
    (tmp_path / "a.txt").write_bytes("küche\r\n".encode(encoding))
    assert storage.read_text(tmp_path / "a.txt") == "küche\n"


def test_missing_files_are_named(tmp_path):
    for read in (storage.load_npy, load_npy, load_pickle, read_png16):
        with pytest.raises(FileNotFoundError, match="gone"):
            read(tmp_path / "gone")


@pytest.mark.parametrize("odd", ["yard\tnorth", "yard\nnorth", os.fsdecode(b"K\xfcche")])
@pytest.mark.parametrize("file", ["{}/left.png", "hall/{}.png"])
def test_a_name_that_no_list_can_hold_is_refused(file, odd, tmp_path):
    write_bytes(tmp_path / file.format(odd))
    with pytest.raises(ValueError, match=re.escape(repr(odd)[1:-1])) as found:
        storage.walk(tmp_path)
    assert str(found.value).isprintable()


def test_other_odd_names_are_listed(tmp_path):
    """A Mac stores a folder's icon as `Icon` and a carriage return."""
    files = ["Icon\r", os.fsdecode(b"K\xfcche.txt"), "Küche 照/a b.png"]
    for file in files:
        write_bytes(tmp_path / file)
    assert storage.walk(tmp_path)[0] == sorted(files)


# ------------------------------------------------------------------------------ until_changed


@pytest.fixture
def counted():
    """A cached reader, and the mock that counts its real reads."""
    read = mock.Mock(side_effect=lambda path, *_: storage.read_text(path))
    return storage.until_changed(lambda *arguments: read(*arguments)), read


@pytest.mark.parametrize("is_old", [False, True])
def test_a_file_is_read_once_for_each_version(counted, tmp_path, is_old):
    text_of, read = counted
    for number, text in enumerate(["one", "two"], 1):
        path = write(tmp_path / "a.txt", text)
        if is_old:
            age(tmp_path, number)
        assert [text_of(path), text_of(path)] == [text, text] and read.call_count == number


@pytest.mark.parametrize("seconds_later", [0, 60])
def test_a_change_within_one_tick_of_a_coarse_clock_is_seen(counted, tmp_path, seconds_later):
    text_of, _ = counted
    path = write(tmp_path / "a.txt", "one")
    status = path.stat()
    with mock.patch.object(storage, "os", wraps=os) as system:
        system.stat = lambda _: status
        with mock.patch.object(storage, "time") as clock:
            clock.time = lambda: status.st_mtime
            assert text_of(path) == "one"
            write(path, "two")
            clock.time = lambda: status.st_mtime + seconds_later
            assert text_of(path) == "two"


def test_a_deleted_file_is_missed_and_the_error_is_not_kept(counted, tmp_path):
    text_of, _ = counted
    path = write(tmp_path / "a.txt", "one")
    assert text_of(path) == "one"
    path.unlink()
    with pytest.raises(FileNotFoundError):
        text_of(path)
    assert text_of(write(path, "two")) == "two"


def test_the_latest_results_are_kept_by_their_arguments(tmp_path):
    calls, path = [], write(tmp_path / "a.txt", "")
    read = storage.until_changed(lambda path, key: calls.append(key) or key, size=2)
    assert "".join(read(path, key) for key in "abacab") == "abacab"
    assert calls == list("abcb")


def test_a_replaced_packed_set_is_opened_anew_but_once_in_a_command(counted, tmp_path, monkeypatch):
    monkeypatch.setattr(packed, "PACKED", {})
    text_of, _ = counted
    sample = lambda: text_of(storage.open_root(tmp_path / "packed") / "a.txt")
    for text in ("one", "two"):
        shutil.rmtree(tmp_path / "packed", ignore_errors=True)
        write(tmp_path / "set" / "a.txt", text)
        commands.pack(tmp_path / "set", tmp_path / "packed")
        assert sample() == text
    with scope.running(scope.Command(print, is_training=True)):
        sample()
        with mock.patch.object(packed.Packed, "load") as request:
            assert sample() == "two"
    request.assert_not_called()


# ------------------------------------------------------------------------------ each cache


def omega(number: int, file: str) -> dict:
    K = np.array([[number, 0, 4], [0, number, 4], [0, 0, 1.0]])
    files = {"image_names.json": '["a.png"]', "cam_from_worlds.npy": np.eye(4)[None, :3]}
    return files | {file: K if "/" in file else K[None]}


PIXELS = np.zeros((4, 4, 3), np.uint8)
OBJ = "v 0 0 0\nv 1 0 0\nv 0 1 0\nv 0 0 1\nf 1 2 3\n"
# name: (the files of version n, which is 1 or 2; a function of their folder that should return n)
CACHES = {
    "camera": (
        lambda n: {"K.txt": f"{n}00 100 32 24"},
        lambda folder: read_camera(folder / "K.txt")[0][0, 0] / 100,
    ),
    "calibration": (
        lambda n: {"K.txt": f"{n}00 0 32 0 100 24 0 0 1\n0.1"},
        lambda folder: calibration.read_camera(folder / "K.txt")["fx"] / 100,
    ),
    "unit": (
        lambda n: {"scene.json": json.dumps({"metric": n == 2})},
        lambda folder: 1 + frames.is_metric(folder),
    ),
    "wai": (
        lambda n: {"scene_meta.json": json.dumps({"camera_convention": "opencv", "n": n})},
        lambda folder: scenes.read_wai(folder)["n"],
    ),
    "omega": (
        lambda n: omega(n, "intrinsics.npy"),
        lambda folder: scenes.read_omega(folder).intrinsics[0, 0, 0],
    ),
    "omega by frame": (
        lambda n: omega(n, "intrinsics/a.npy"),
        lambda folder: scenes.read_omega(folder).intrinsics[0, 0, 0],
    ),
    "tartanair": (
        lambda n: {"pose.txt": f"{n} {n} {n} 0 0 0 1"},
        lambda folder: tartanair.load_tartanair_poses(folder / "pose.txt")[0, 0, 3],
    ),
    "tum poses": (
        lambda n: {"groundtruth.txt": f"1.0 {n} 0 0 0 0 0 1", "rgb.txt": "1.0 rgb/1.0.png"},
        lambda folder: tum.posed_images(folder)[0][1][1],
    ),
    "tum images": (
        lambda n: {"groundtruth.txt": "1 0 0 0 0 0 0 1\n2 0 0 0 0 0 0 1", f"rgb/{n}.png": PIXELS},
        lambda folder: len(tum.posed_images(folder)),
    ),
    "eth3d": (
        lambda n: {f"{eth3d.MODEL}/images.txt": f"1 1 0 0 0 0 0 0 {n} a.jpg\n"},
        lambda folder: eth3d.views_of(folder)[0].camera,
    ),
    "nrgbd": (
        lambda n: {"poses.txt": str(n)},
        lambda folder: int(nrgbd._words_in(folder / "poses.txt")[0]),
    ),
    "re10k": (
        lambda n: {"a.txt": f"video\n{n}"},
        lambda folder: int(re10k.camera_lines(folder / "a.txt")[0]),
    ),
    "mask beside": (
        lambda n: {["a.png", "a_mask.png"][n - 1]: PIXELS},
        lambda folder: 1 + bool(find_mask(folder / "a.png")),
    ),
    "mask folder": (
        lambda n: {["a.png", "masks/a.png"][n - 1]: PIXELS},
        lambda folder: 1 + bool(find_mask(folder / "a.png")),
    ),
    "mesh": (
        lambda n: {"a.obj": OBJ + "f 1 2 4\n" * (n - 1)},
        lambda folder: len(read_fitted(folder / "a.obj", "y").corners),
    ),
}


@pytest.mark.parametrize("name", CACHES)
def test_a_reader_reads_a_file_again_only_when_it_has_changed(name, tmp_path):
    files_of, version_in = CACHES[name]
    folder = tmp_path / "set"
    for file, content in files_of(1).items():
        write(folder / file, content)
    age(tmp_path)
    assert version_in(folder) == 1
    with mock.patch.object(storage, "read_file", wraps=storage.read_file) as read:
        assert version_in(folder) == 1
    read.assert_not_called()
    for file, content in files_of(2).items():
        if not np.array_equal(content, files_of(1).get(file)):  # as a user would
            write(folder / file, content)
    assert version_in(folder) == 2
