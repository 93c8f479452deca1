"""No cache serves a file's old content, and an unchanged file is read once."""

import json
import os
import shutil
from pathlib import Path
from unittest import mock

import cv2
import numpy as np
import pytest

from common import scope
from common.files import packed, storage
from common.files.cameras import read_camera
from common.files.images import read_image
from common.rgbd import frames, scenes, tartanair
from common.tools import commands
from common.user_data import UserSet
from mvdiff.inference.masks import find_mask
from pi3.layouts import eth3d, nrgbd, re10k, tum
from stereo import calibration
from synth.mvdiff import read_fitted


def training():
    return scope.running(scope.Command(print, is_training=True))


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


@pytest.fixture
def counted():
    """A cached reader, and the mock that counts its real reads."""
    read = mock.Mock(side_effect=lambda path, *_: storage.read_text(path))
    return storage.until_changed(lambda *arguments: read(*arguments)), read


# ------------------------------------------------------------------------------ until_changed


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


def test_a_packed_set_that_is_replaced_is_opened_anew(counted, tmp_path, monkeypatch):
    monkeypatch.setattr(packed, "PACKED", {})
    text_of, _ = counted
    for text in ("one", "two"):
        write(tmp_path / "set" / "a.txt", text)
        commands.pack(tmp_path / "set", tmp_path / "packed")
        assert text_of(storage.open_root(tmp_path / "packed") / "a.txt") == text
        shutil.rmtree(tmp_path / "packed")


def test_a_command_asks_a_packed_set_for_its_version_once(counted, tmp_path, monkeypatch):
    monkeypatch.setattr(packed, "PACKED", {})
    text_of, _ = counted
    write(tmp_path / "set" / "a.txt", "one")
    commands.pack(tmp_path / "set", tmp_path / "packed")
    sample = lambda: text_of(storage.open_root(tmp_path / "packed") / "a.txt")
    with training():
        sample()
        with mock.patch.object(packed.Packed, "load") as request:
            assert sample() == "one"
    request.assert_not_called()


def test_a_command_builds_a_class_once_and_the_next_one_again(tmp_path):
    notes = tmp_path / "notes"
    code = f"def Train():\n    with open({str(notes)!r}, 'a') as file:\n"
    path = write(
        tmp_path / "mine.py", f"{code}        return [{{}}] * (file.tell() + file.write('x'))"
    )
    for count in (1, 2):
        with training():
            assert [len(UserSet(f"{path}:Train")) for _ in range(2)] == [count, count]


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


def write_version(folder: Path, name: str, number: int) -> None:
    """Write only what differs from the version before, as a user would."""
    files_of, _ = CACHES[name]
    for file, content in files_of(number).items():
        if number == 1 or not np.array_equal(content, files_of(1).get(file)):
            write(folder / file, content)


@pytest.mark.parametrize("name", CACHES)
def test_a_rewritten_file_is_served_anew(name, tmp_path):
    _, version_in = CACHES[name]
    write_version(tmp_path / "set", name, 1)
    age(tmp_path)
    assert version_in(tmp_path / "set") == 1
    write_version(tmp_path / "set", name, 2)
    assert version_in(tmp_path / "set") == 2


@pytest.mark.parametrize("name", CACHES)
def test_an_unchanged_file_is_not_read_again(name, tmp_path):
    _, version_in = CACHES[name]
    write_version(tmp_path / "set", name, 1)
    age(tmp_path)
    version_in(tmp_path / "set")
    with mock.patch.object(storage, "read_file", wraps=storage.read_file) as read:
        assert version_in(tmp_path / "set") == 1
    read.assert_not_called()


# ------------------------------------------------------------------------------ 16-bit frames


def ramp(low: int, high: int) -> np.ndarray:
    return np.linspace(low, high, 32 * 32).reshape(32, 32).astype(np.uint16)


@pytest.mark.parametrize(
    "first, second",
    [((0, 65535), (0, 4095)), ((0, 1023), (0, 4095)), ((29000, 30000), (31000, 32000))],
    ids=["fewer bits", "more bits", "warmer"],
)
def test_a_replaced_image_has_its_own_brightness(first, second, tmp_path):
    for limits in (first, second):
        image = read_image(write(tmp_path / "upload.png", ramp(*limits)))
        assert image.mean() == pytest.approx(127.5, abs=1)


def test_a_series_shares_one_range_which_follows_new_frames(tmp_path):
    dark = write(tmp_path / "frame_0.png", ramp(0, 1023))
    assert read_image(dark).max() == 255
    bright = write(tmp_path / "frame_1.png", ramp(0, 4095))
    other = write(tmp_path / "other.png", ramp(0, 1023))
    assert [read_image(it).max() for it in (bright, dark, other, dark)] == [255, 63, 255, 63]


def test_shuffled_reads_from_many_folders_list_none_of_them_again(tmp_path):
    paths = [write(tmp_path / str(n) / "0.png", ramp(0, 4095)) for n in range(20)]
    for path in paths:
        read_image(path)
    with mock.patch.object(storage, "list_files", wraps=storage.list_files) as listing:
        assert {read_image(path).max() for path in paths} == {255}
    assert listing.call_count == 0


def test_a_series_is_measured_once(tmp_path):
    paths = [write(tmp_path / f"{n}.png", ramp(0, 4095 if n == 0 else 1023)) for n in range(12)]
    age(tmp_path)
    assert read_image(paths[0]).max() == 255
    with (
        mock.patch.object(storage, "list_files") as listing,
        mock.patch.object(cv2, "imdecode", wraps=cv2.imdecode) as decode,
    ):
        assert {read_image(path).max() for path in paths[1:]} == {63}
    assert (listing.call_count, decode.call_count) == (0, 11)
