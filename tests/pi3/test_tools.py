"""`pi3/tools/data.py convert`: names, splits, units, and sources that change or are damaged."""

import json
import shutil

import numpy as np
import pytest
from pi3_captures import DEPTH, METRES, K, photos, pose_of, write_arkitscenes, write_polycam
from pi3_captures import write_record3d, write_small
from pi3_runs import own
from pi3_scenes import write_scannet
from pi3_walks import walk, write_colmap
from runs import call

from common.files.cameras import pinhole
from common.files.depth import in_metres, read_stored
from common.images import read_image, write_image
from common.rgbd.frames import Frame
from common.verdict import Finding
from moge.readers import read_instance
from moge.tools import data as moge_tools
from pi3.inference.inputs import read_conditions
from pi3.readers import RGBDFolder
from pi3.tools import data as tools
from pi3.tools.data import _fitted, write_frame

pytestmark = pytest.mark.usefixtures("run_opencv_once")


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


# ------------------------------------------------------------------------------ names and splits


def test_captures_are_found_in_folders_of_folders(tmp_path):
    """As ARKitScenes' 3dod/Training has them; equal names get their paths."""
    for video in ("41", "42"):
        write_arkitscenes(tmp_path / f"Training/{video}/{video}_frames", walk(8)[:1])
    found = tools.find_captures(tmp_path)
    assert found == {f"{i}_frames": tmp_path / f"Training/{i}/{i}_frames" for i in ("41", "42")}
    for house in "ab":
        write_small(tmp_path / f"houses/{house}/room", ["0"])
    assert list(tools.find_captures(tmp_path / "houses")) == ["a_room", "b_room"]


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


def sequences_in(reader, root) -> list[str]:
    return [folder.relative_to(root).as_posix() for folder in reader.sequences]


@pytest.mark.parametrize(
    "trained, scored, unused",
    [
        ("train", "test", ""),
        ("kitchen train", "val", "test"),
        ("Train/a Train/b", "TEST/c", ""),
        ("training/a", "validation/b", "testing/c"),
        ("desk test", "val/shelf", ""),  # without a train/, it is a name like any other
    ],
)
def test_held_out_folders_are_scored_and_not_trained_on(trained, scored, unused, tmp_path):
    for seed, name in enumerate(f"{trained} {scored} {unused}".split()):
        capture(tmp_path / "in" / name, seed)
    _, dataset, held_out = own(tmp_path / "in")
    assert sequences_in(dataset.readers[0], tmp_path / "in") == trained.split()
    assert sequences_in(held_out.readers[0], tmp_path / "in") == [scored]

    assert convert(tmp_path / "in", tmp_path / "out") == 0
    sides = {name.rpartition("/")[2]: "train" for name in trained.split()}
    assert tools._sides_in(tmp_path / "out") == sides | {scored.rpartition("/")[2]: "val"}


def test_an_added_capture_goes_to_the_side_of_its_folder(tmp_path, capsys):
    for seed, name in enumerate(["train/a", "test/b", "test/c", "train/d"]):
        capture(tmp_path / "in" / name, seed)
        if seed:
            assert convert(tmp_path / "in", tmp_path / "out") == 0
    assert tools._sides_in(tmp_path / "out") == {"a": "train", "b": "val", "c": "val", "d": "train"}
    assert "WARNING" not in capsys.readouterr().out
    with pytest.raises(ValueError, match="--val"):
        convert(tmp_path / "in", tmp_path / "out", "--val", 1)


def test_a_test_capture_that_was_converted_for_training_is_refused(tmp_path):
    for seed, name in enumerate(["train/a", "val/b", "test/c"]):
        capture(tmp_path / "in" / name, seed)
    assert convert(tmp_path / "in/test/c", tmp_path / "out") == 0
    with pytest.raises(ValueError, match=r"out has c\b"):
        convert(tmp_path / "in", tmp_path / "out")


def test_the_last_quarter_of_a_single_capture_is_held_out(tmp_path):
    assert convert(capture(tmp_path / "a", 0, 8), tmp_path / "out", "--val", 1) == 0
    trained, held_out = (it.readers[0] for it in own(tmp_path / "out")[1:])
    assert [len(trained.numbers(0)), len(held_out.numbers(0))] == [6, 2]
    assert np.allclose(held_out.read(0, 1).pose, pose_of(7), atol=1e-4)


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


def test_a_damaged_held_out_capture_does_not_move_the_split(tmp_path):
    for seed, name in enumerate("abc"):
        capture(tmp_path / "in" / name, seed)
    assert convert(tmp_path / "in", tmp_path / "out", "--val", 1) == 0
    (tmp_path / "in/c/color/1.png").write_bytes(b"damaged")
    assert convert(tmp_path / "in", tmp_path / "out", "--val", 1) == 1
    assert tools._sides_in(tmp_path / "out") == {"a": "train", "b": "train", "c": "val"}


@pytest.mark.expensive
def test_one_bad_frame_or_capture_does_not_stop_the_others(tmp_path, capsys):
    for name in "abc":
        write_polycam(tmp_path / "in" / name, walk(8)[:4])
    (tmp_path / "in/a/keyframes/images/1.jpg").write_bytes(b"cut")
    for path in (tmp_path / "in/b/keyframes/cameras").iterdir():
        path.write_text("{}")
    assert convert(tmp_path / "in", tmp_path / "out") == 1
    output = capsys.readouterr().out
    assert "a/keyframes/images/1.jpg" in output and "b: 0 frames" in output
    assert sorted(path.name for path in (tmp_path / "out").iterdir()) == [".written", "a", "c"]
    assert len(RGBDFolder(tmp_path / "out").numbers(0)) == 3


@pytest.mark.expensive
def test_convert_follows_photographs_beside_the_model(tmp_path):
    source = write_colmap(tmp_path / "in/colmap", walk(8)[:3], "txt")
    (source / "images").rename(tmp_path / "in/images")
    out = tmp_path / "out"
    convert(source, out)
    write_image(tmp_path / "in/images/photo 0.png", np.zeros_like(walk(8)[0][0]))
    convert(source, out)
    assert not read_image(min(out.glob("colmap/color/*"))).any()
    with pytest.raises(ValueError, match=r"renamed .* colmap"):
        convert(source.rename(tmp_path / "in/renamed"), out)
    assert not (out / "renamed").exists()


@pytest.mark.expensive
def test_models_that_share_a_folder_of_photographs_are_told_apart(tmp_path):
    photos = (write_colmap(tmp_path / "in/a", walk(8)[:4], "txt") / "images").rename(tmp_path / "p")
    words = tmp_path / "in", tmp_path / "out", "--images", photos
    shutil.rmtree(write_colmap(tmp_path / "in/b", walk(8)[:2], "txt") / "images")
    convert(*words)
    shutil.rmtree(tmp_path / "in/a")
    convert(*words)
    assert [len(list(tmp_path.glob(f"out/{name}/color/*"))) for name in "ab"] == [4, 2]


def test_options_that_a_capture_does_not_take_are_refused(tmp_path):
    write_record3d(tmp_path / "in", walk(8)[:3])
    with pytest.raises(ValueError, match="--depth_scale"):
        convert(tmp_path / "in", tmp_path / "out", "--depth_scale", 1000)
    write_scannet(tmp_path / "scans")
    with pytest.raises(ValueError, match=r"--axes.*scannet"):
        call(tools.main, "check", tmp_path / "scans", "--axes", "ned")


# ------------------------------------------------------------------------------ units and cameras
LENS = {"fx": 20, "fy": 21, "cx": 7.5, "cy": 5.5}
SKY = np.where(np.arange(12)[:, None] < 3, np.float32(1000), METRES)
# {name: (stored depth, camera.json, --depth_scale, the metres or what a refusal names)}
FOLDERS = {
    "millimetres": (DEPTH, LENS, None, METRES),
    "metres": (METRES, LENS, None, METRES),
    "floats in a typed unit": (np.float32(DEPTH), LENS, 1000, METRES),
    "floats in a stated unit": (100 * METRES, LENS | {"depth_scale": 100}, None, METRES),
    "a stated unit": (5 * DEPTH, LENS | {"depth_scale": 5000}, None, METRES),
    "a typed unit beside it": (2 * DEPTH, LENS | {"depth_scale": 5000}, 2000, METRES),
    "a far plane": (SKY, LENS, None, SKY * (SKY < 1000)),
    "a crop of a stated size": (DEPTH, LENS | {"cx": 9.5, "cy": 7, "w": 16, "h": 12}, None, METRES),
    "floats in millimetres": (np.float32(DEPTH), LENS, None, "--depth_scale"),
    "metres per unit": (DEPTH, LENS | {"depth_scale": 0.001}, None, "depth_scale"),
    "another aspect ratio": (DEPTH[:9], LENS, None, "aspect ratio"),
    "another size": (DEPTH, LENS | {"cx": 9.5, "cy": 7}, None, "another size"),
}


@pytest.mark.parametrize("name", FOLDERS)
def test_moge_pi3_and_conditions_read_a_folder_alike(name, tmp_path):
    stored, camera, scale, expected = FOLDERS[name]
    source = write_small(tmp_path / "room", ["0", "1"], depth=stored, ending=".npy")
    (source / "intrinsics.txt").unlink()
    (source / "camera.json").write_text(json.dumps(camera))
    words = ["--depth_scale", scale] if scale else []

    def by_pi3() -> np.ndarray:
        convert(source, tmp_path / "pi3", *words)
        return RGBDFolder(tmp_path / "pi3").read(0, 0).depth

    def by_moge() -> np.ndarray:
        call(moge_tools.main, "convert", source, tmp_path / "moge", *words)
        return np.nan_to_num(read_instance(tmp_path / "moge/room/0")["depth"], posinf=0)

    def as_conditions() -> np.ndarray:
        given = read_conditions(source, {"0": (12, 16, 3)}, (16, 12), depth_scale=scale)
        return given.values["depths"][0, 0].numpy()

    for read in (by_pi3, by_moge, as_conditions):
        if isinstance(expected, str):
            with pytest.raises(ValueError, match=expected):
                read()
        else:
            np.testing.assert_allclose(read(), expected, rtol=1e-3, err_msg=read.__name__)


def test_camera_size_says_which_images_the_intrinsics_are_for(tmp_path):
    source = write_small(tmp_path / "room", range(2))
    (source / "intrinsics.txt").write_text("40 42 15.5 11.5")
    with pytest.raises(ValueError, match="--camera_size 32 24"):
        convert(source, tmp_path / "out")
    assert convert(source, tmp_path / "out", "--camera_size", 32, 24) == 0
    assert np.allclose(RGBDFolder(tmp_path / "out").read(0, 0).intrinsics, K)


def test_far_depth_is_kept(tmp_path, capsys):
    depth = np.full((12, 16), 3.0, np.float32)
    depth[:6] = np.linspace(100, 250, 96).reshape(6, 16)
    write_small(tmp_path / "in", range(3), depth=depth, ending=".npy")
    convert(tmp_path / "in", tmp_path / "out")
    assert "3 to 250 m" in capsys.readouterr().out
    reader = RGBDFolder(tmp_path / "out")
    assert np.allclose(reader.depth(reader.read(0, 1).depth), depth)


def test_a_strip_keeps_two_rows_when_it_is_shrunk(tmp_path):
    source = write_small(tmp_path / "a", range(2), depth=np.full((4, 2000), 1500, np.uint16))
    photos(source / "color", ["0.png", "1.png"], (4, 2000))
    np.savetxt(source / "intrinsics.txt", [[2000, 0, 999.5], [0, 2000, 1.5], [0, 0, 1]])
    assert convert(source, tmp_path / "out", "--side", 100) == 0
    frame = RGBDFolder(tmp_path / "out").read(0, 1)
    assert np.array_equal(frame.depth, np.full((2, 100), 1.5))
    assert np.allclose(frame.intrinsics, [[100, 0, 49.5], [0, 1000, 0.5], [0, 0, 1]])


@pytest.mark.parametrize(
    "side, decimals, suffix", [(52, 3, ".png"), (52, 6, ".npy"), (128, 3, ".npy")]
)
def test_close_depth_is_rounded_only_if_whole_millimetres_shrink(side, decimals, suffix, tmp_path):
    def plane(width: int) -> np.ndarray:
        v, u = (np.mgrid[: width * 3 // 4, :width] + 0.5) / width
        return 0.3 / (1 + 0.4 * u + 0.3 * v)

    image, depth = np.zeros((96, 128, 3), np.uint8), np.float32(plane(64).round(decimals))
    frame = Frame(image, depth, pinhole(99, 99, 63.5, 47.5), np.eye(4))
    write_frame(tmp_path, "0", _fitted("0", frame, side))
    stored = in_metres(read_stored(tmp_path / f"depth/0{suffix}"))
    assert np.abs(stored - plane(side)).mean() < 4e-4


def test_lengths_that_are_no_metres_stay_so_unless_an_option_says_otherwise(tmp_path):
    is_metric = lambda *words: own(*words)[1].readers[0].in_metres(0)
    assert is_metric(capture(tmp_path / "room", 0))
    (tmp_path / "room/scene.json").write_text('{"metric": false}\n')
    assert convert(tmp_path / "room", tmp_path / "out") == 0
    assert not is_metric(tmp_path / "room") and not is_metric(tmp_path / "out")
    assert is_metric(tmp_path / "out", "data.folder.metres=true")
