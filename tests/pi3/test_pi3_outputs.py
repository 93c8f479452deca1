"""What pi3's commands write: the names of converted captures, and results for unusual inputs."""

import errno
import os
import shutil

import numpy as np
import pytest
from pi3_scenes import write_scannet
from runs import call, script
from test_pi3_files import write_small
from tiny_pi3 import NET

from common.images import read_image, write_image
from common.verdict import Finding
from pi3 import infer, train
from pi3.dataset import open_data
from pi3.inference import inputs
from pi3.readers import RGBDFolder
from pi3.tools import data as tools

SMALL = "--checkpoint", "small", "--no-refine"


@pytest.fixture(autouse=True)
def without_agreement(monkeypatch):
    monkeypatch.setattr(tools, "examine_each", lambda *_: [Finding("")])


def capture(folder, seed: int, count: int = 3):
    write_small(folder, range(count))
    for number in range(count):
        pixels = np.random.default_rng([seed, number]).integers(0, 256, (12, 16, 3), np.uint8)
        write_image(folder / f"color/{number}.png", pixels)
    return folder


def convert(source, out, *words) -> int:
    return call(tools.main, "convert", source, out, *words)


def files_in(folder) -> dict[str, bytes]:
    files = {it.relative_to(folder).as_posix(): it for it in folder.rglob("*") if it.is_file()}
    return {name: it.read_bytes() for name, it in files.items() if not name.startswith(".")}


@pytest.mark.parametrize("week", ["week0", "week2"])
def test_a_capture_keeps_its_name_and_split_as_namesakes_come_and_go(week, tmp_path):
    source, out = tmp_path / "in", tmp_path / "out"
    capture(source / "week1/kitchen", 0)
    capture(source / "week1/office", 1)
    assert convert(source, out, "--val", 1) == 0
    before = files_in(out)
    capture(source / week / "office", 2)
    assert convert(source, out, "--val", 1) == 0
    sides = {"kitchen": "train", "office": "val", f"{week}_office": "train"}
    assert tools._sides_in(out) == sides and before.items() <= files_in(out).items()
    before = files_in(out)
    shutil.rmtree(source / "week1/office")
    assert convert(source, out, "--val", 1) == 0
    assert files_in(out) == before


def test_captures_whose_paths_give_one_name_are_refused(tmp_path):
    for seed, name in enumerate(["a/room", "b/room", "a_room"]):
        capture(tmp_path / "in" / name, seed)
    with pytest.raises(ValueError, match=r"a_room and .*a.room"):
        convert(tmp_path / "in", tmp_path / "out")
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize("place", [".", "converted"])
def test_sequences_converted_into_the_source_are_not_captures(place, tmp_path):
    out = tmp_path / place
    capture(tmp_path / "raw/a", 0)
    capture(tmp_path / "raw/b", 1)
    assert convert(tmp_path, out, "--val", 1) == 0
    before = files_in(tmp_path / "raw")
    assert convert(tmp_path, out, "--val", 1, "--side", 8) == 0
    assert tools._sides_in(out) == {"a": "train", "b": "val"}
    assert read_image(out / "val/b/color/000000.jpg").shape == (6, 8, 3)
    assert files_in(tmp_path / "raw") == before


def test_a_capture_is_not_converted_onto_itself(tmp_path):
    before = files_in(capture(tmp_path / "a", 0))
    with pytest.raises(ValueError, match="is an input"):
        convert(tmp_path, tmp_path, "--overwrite")
    assert files_in(tmp_path / "a") == before


def test_a_damaged_frame_does_not_move_the_last_quarter(tmp_path):
    source, out = capture(tmp_path / "a", 0, 12), tmp_path / "out"
    assert convert(source, out, "--val", 1) == 0
    before = files_in(out)
    (source / "depth/2.png").write_bytes(b"damaged")
    with pytest.raises(ValueError, match=r"2\.png.*--overwrite"):
        convert(source, out, "--val", 1)
    assert files_in(out) == before
    assert convert(source, out, "--val", 1, "--overwrite") == 1
    assert convert(source, out, "--val", 1, "--side", 8) == 1  # the frame is no longer stored
    assert read_image(out / "a/color/000000.jpg").shape == (6, 8, 3)
    assert [it.name for it in out.glob(".set_aside/*/a/color/*")].count("000002.jpg") == 1
    assert "a/color/000002.jpg" not in files_in(out)


def test_a_strip_keeps_two_rows_when_it_is_shrunk(tmp_path):
    source = write_small(tmp_path / "a", range(2), depth=np.full((4, 2000), 1500, np.uint16))
    photos(source / "color", ["0.png", "1.png"], (4, 2000))
    np.savetxt(source / "intrinsics.txt", [[2000, 0, 999.5], [0, 2000, 1.5], [0, 0, 1]])
    assert convert(source, tmp_path / "out", "--side", 100) == 0
    frame = RGBDFolder(tmp_path / "out").read(0, 1)
    assert np.array_equal(frame.depth, np.full((2, 100), 1.5))
    assert np.allclose(frame.intrinsics, [[100, 0, 49.5], [0, 1000, 0.5], [0, 0, 1]])


def test_a_list_to_exclude_must_match_unless_sets_share_it(tmp_path):
    for seed, name in enumerate("ab"):
        capture(tmp_path / "own" / name, seed)
    write_scannet(tmp_path / "scannet")
    words = [*NET, f"data.folder.root={tmp_path / 'own'}", "data.weights.folder=1"]
    words += [f"data.scannet.root={tmp_path / 'scannet'}", "data.weights.scannet=1"]
    words += ["data.weights.tartanair=0", "data.weights.co3d=0"]
    words += [f"val.samples.{name}=0" for name in ("tartanair", "co3d", "scannet", "folder")]
    words += [f"data.scannet.exclude={tmp_path / 'bad.txt'}"]
    (tmp_path / "bad.txt").write_text("a\n")
    with pytest.raises(ValueError, match=r"bad\.txt"):
        open_data(train.parse(words))
    dataset, _ = open_data(train.parse([*words, f"data.folder.exclude={tmp_path / 'bad.txt'}"]))
    scannet, own = dataset.readers
    assert scannet.name(0) == "scene0001_00" and [it.name for it in own.sequences] == ["b"]


def photos(folder, names, shape=(28, 42)) -> list:
    rng = np.random.default_rng(0)
    for name in names:
        write_image(folder / name, rng.integers(0, 256, (*shape, 3), np.uint8))
    return [folder / name for name in names]


@pytest.mark.expensive
def test_a_photo_whose_name_is_not_utf8(tmp_path):
    files = photos(tmp_path / "in", ["Flur.jpg", os.fsdecode(b"K\xfcche.jpg")])
    out = tmp_path / "out"
    assert "che.jpg" in script("pi3/infer.py", tmp_path / "in", *SMALL, "--out", out, code=2)
    assert not out.exists()
    script("pi3/infer.py", *files, *SMALL, "--pixel_limit", 1000, "--colmap", "--out", out)
    assert np.load(out / "cameras.npz")["names"].tolist() == [it.stem for it in files]


@pytest.mark.expensive
@pytest.mark.parametrize("shape", [(16, 6000), (6000, 16)], ids=str)
def test_strips_get_their_results_and_previews(shape, tmp_path):
    photos(tmp_path / "in", ["0.png", "1.png"], shape)
    script("pi3/infer.py", tmp_path / "in", *SMALL, "--pixel_limit", 40_000, "--out", tmp_path)
    depth = np.load(tmp_path / "cameras.npz")["depth"]
    assert read_image(tmp_path / "depth/1.png").shape[:2] == depth.shape[1:]
    assert read_image(tmp_path / "overview.jpg").std() > 0


@pytest.mark.expensive
def test_a_failing_disk_leaves_no_image_out_of_a_scene(tmp_path, monkeypatch):
    files = photos(tmp_path / "in", ["0.png", "1.png", "2.png"])
    read_visible = inputs.read_visible

    def failing(path):
        if path == files[1]:
            raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))
        return read_visible(path)

    monkeypatch.setattr(inputs, "read_visible", failing)
    with pytest.raises(OSError, match=r"1\.png"):
        call(infer.main, *files, *SMALL, "--pixel_limit", 1000, "--out", tmp_path / "out")
    assert not files_in(tmp_path).keys() - {f"in/{it.name}" for it in files}
