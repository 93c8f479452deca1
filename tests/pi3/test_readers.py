"""pi3/readers.py on plain folders, as people and other programs write them."""

import json

import numpy as np
import pytest
from pi3_captures import DEPTH, METRES, K, pose_of, write_small
from pi3_downloads import put
from pi3_runs import own
from pi3_scenes import write_folder
from PIL import Image

from common.rgbd.folder import camera_of
from pi3.dataset import Mixture
from pi3.readers import RGBDFolder, find_reader


@pytest.mark.parametrize(
    "options",
    [
        {"colour": ".JPG", "ending": ".PNG"},
        {"ending": ".tiff", "depth": METRES},
        {"ending": ".npy", "depth": METRES},
        {"ending": ".npy"},
        {"matrix": lambda path, pose: np.savetxt(path, pose[:3])},
        {"matrix": lambda path, pose: np.savetxt(path, pose.reshape(1, 16))},
        {"matrix": lambda path, pose: np.savetxt(path, pose, delimiter=",")},
    ],
)
def test_forms_of_depth_and_poses(tmp_path, options):
    reader = RGBDFolder(write_small(tmp_path, ["a", "b"], **options))
    frame = reader.read(0, 1)
    assert np.allclose(reader.depth(frame.depth), DEPTH / 1000) and reader.left_out == ""
    assert np.allclose(frame.pose, pose_of(1)) and np.allclose(frame.intrinsics, K)


def test_poses_column_by_column(tmp_path, capsys):
    write_small(tmp_path, ["a", "b"], matrix=lambda path, pose: np.savetxt(path, pose.T))
    assert np.allclose(RGBDFolder(tmp_path).read(0, 1).pose, pose_of(1))
    assert "column-major" in capsys.readouterr().out


PINHOLE = {"fx": 20, "fy": 21, "cx": 7.5, "cy": 5.5}
LENS = [0.1, 0.2, 0.01, 0.02, 0.3, 0.4, 0.5, 0.6]  # in OpenCV's order
NAMED = dict(zip("k1 k2 p1 p2 k3 k4 k5 k6".split(), LENS, strict=True))
RADIAL = {name: value for name, value in NAMED.items() if name[0] == "k"}
CALIBRATIONS = {
    "by name": PINHOLE | NAMED,
    "a tangential list": PINHOLE | RADIAL | {"tangential": LENS[2:4]},
    "a radial list": PINHOLE | {"radial": list(RADIAL.values()), "p1": 0.01, "p2": 0.02},
    "two lists": PINHOLE | {"radial": list(RADIAL.values()), "tangential": LENS[2:4]},
    "one list": {"intrinsics": [*PINHOLE.values(), *LENS[:4]]},
    "by columns": {"K": K.T.ravel().tolist(), "distortion": LENS},
    "ScanNet's names": {"fx": 20, "fy": 21, "mx": 7.5, "my": 5.5} | NAMED,
    "beside a depth camera": {"depth": PINHOLE | {"fx": 30}, "rgb": PINHOLE | NAMED},
    "beside a right camera": {"right": PINHOLE | {"fx": 30}, "left": PINHOLE | NAMED},
}


@pytest.mark.parametrize("kind", CALIBRATIONS)
def test_forms_of_a_calibration(kind, tmp_path):
    (tmp_path / "camera.json").write_text(json.dumps(CALIBRATIONS[kind]))
    camera = camera_of(tmp_path, "a")
    assert np.array_equal(camera.K, K)
    assert camera.distortion.tolist() == (LENS[:4] if kind == "one list" else LENS)


def test_transparent_pixels_have_no_depth(tmp_path):
    write_small(tmp_path, ["a"])
    pixels = np.full((12, 16, 4), 128, np.uint8)
    pixels[:3, :5, 3] = 127
    Image.fromarray(pixels).save(tmp_path / "color/a.png")
    depth = RGBDFolder(tmp_path).read(0, 0).depth
    assert np.array_equal(depth, METRES * (pixels[..., 3] == 128))


@pytest.mark.parametrize(
    "names", [range(12), [1700000000 + 0.25 * number for number in range(12)], [8.5, 9.25, 10]]
)
def test_frames_come_in_the_order_of_their_numbers(tmp_path, names):
    write_small(tmp_path, names)
    for path in list(tmp_path.rglob("*.*")):  # as Macs leave them on a stick
        path.with_name(f"._{path.name}").write_bytes(b"\0\5\x16\7")
    reader = RGBDFolder(tmp_path)
    places = [reader.read(0, number).pose[0, 3] for number in reader.numbers(0)]
    assert places == list(range(len(names)))


@pytest.mark.parametrize("orientation", [3, 6])
def test_depth_belongs_to_the_stored_pixels(tmp_path, orientation):
    """A camera that was held upside down or upright says so in the picture; depth cannot."""
    write_small(tmp_path, ["a"])
    pixels = np.zeros((12, 16, 3), np.uint8)
    pixels[:4] = 255
    exif = Image.Exif()
    exif[0x112] = orientation
    Image.fromarray(pixels).save(tmp_path / "color/a.png", exif=exif)
    assert np.array_equal(RGBDFolder(tmp_path).read(0, 0).image, pixels)


def test_the_largest_code_means_no_reading(tmp_path):
    depth = DEPTH.copy()
    depth[0, :5] = 65535
    for ending in (".png", ".npy"):
        reader = RGBDFolder(write_small(tmp_path / ending, ["a"], depth=depth, ending=ending))
        read = reader.depth(reader.read(0, 0).depth)
        assert not read[0, :5].any() and np.allclose(read[1:], DEPTH[1:] / 1000)


def test_depth_that_is_smaller_than_the_photographs(tmp_path):
    """As phones have it; the camera is that of the photographs."""
    write_small(tmp_path, ["a"], depth=DEPTH[1::2, 1::2])
    frame = RGBDFolder(tmp_path).read(0, 0)
    assert np.array_equal(frame.depth[1::2, 1::2], METRES[1::2, 1::2])
    assert frame.depth.shape == (12, 16) and np.allclose(frame.intrinsics, K)


def test_a_camera_of_larger_images(tmp_path):
    """camera.json, as moge has it, with their size and the unit of the depth."""
    write_small(tmp_path, ["a"])
    camera = {"fx": 40, "fy": 42, "cx": 15.5, "cy": 11.5, "width": 32, "height": 24}
    (tmp_path / "camera.json").write_text(json.dumps(camera | {"depth_scale": 5000}))
    frame = RGBDFolder(tmp_path).read(0, 0)
    assert np.allclose(frame.intrinsics, K) and np.allclose(frame.depth, METRES / 5)


@pytest.mark.parametrize("zoom", [1, 2])
def test_a_camera_with_distortion(tmp_path, zoom):
    """TUM's line, fx fy cx cy k1 k2 p1 p2 k3: edges bend back, and depth with them. zoom: the
    image's size over that of the depth.
    """
    write_small(tmp_path, ["a"])
    put(tmp_path / "color/a.png", np.zeros((12 * zoom, 16 * zoom, 3), np.uint8))
    fx, fy, cx, cy = 20 * zoom, 21 * zoom, 8 * zoom - 0.5, 6 * zoom - 0.5
    (tmp_path / "intrinsics.txt").write_text(f"{fx} {fy} {cx} {cy} 4 0 0 0 0")
    frame = RGBDFolder(tmp_path).read(0, 0)
    assert np.allclose(frame.intrinsics, [[fx, 0, cx], [0, fy, cy], [0, 0, 1]])
    x, y = (3 - 7.5) / 20, (2 - 5.5) / 21
    bent = 1 + 4 * (x**2 + y**2)  # the pixel (3, 2) comes from here
    expected = METRES[round(5.5 + 21 * y * bent), round(7.5 + 20 * x * bent)]
    assert frame.depth[2 * zoom, 3 * zoom] == expected != METRES[2, 3]


def test_frames_without_a_finite_pose_are_left_out_and_options_change_the_depth(tmp_path):
    write_folder(tmp_path / "inner")  # beside color/, it is no further sequence
    reader = RGBDFolder(write_folder(tmp_path))
    assert len(reader) == 1 and len(reader.numbers(0)) == 4
    assert np.allclose(RGBDFolder(tmp_path, depth_scale=500).read(0, 0).depth, 4)
    assert not RGBDFolder(tmp_path, z_far=1.5).depth(reader.read(0, 0).depth).any()
    with pytest.raises(ValueError, match="depth_scale is 1000"):  # not metres a unit
        RGBDFolder(tmp_path, depth_scale=0.001).read(0, 0)
    with pytest.raises(FileNotFoundError, match="color/"):
        RGBDFolder(tmp_path / "color")


def test_an_empty_depth_folder_is_not_taken_for_a_sequence_without_depth(tmp_path):
    for path in write_small(tmp_path, range(3)).glob("depth/*"):
        path.unlink()
    assert "3 of 3 frames" in RGBDFolder(tmp_path).left_out


@pytest.mark.parametrize(
    "file, content, named",
    [
        ("depth/001.png", np.full((48, 48), 2000, np.uint16), r"001\.png.*aspect ratio"),
        ("depth/001.png", np.full((96, 128), 200, np.uint8), r"001\.png.*16 bits"),
        ("depth/001.png", np.zeros((96, 128), np.uint16), "no depth"),
        ("color/001.jpg", b"\xff\xd8 not a picture", r"001\.jpg"),
        ("intrinsics.txt", "100 0 64\n0 100\n", r"intrinsics\.txt"),
        ("intrinsics.txt", "fx fy cx cy\n", r"intrinsics\.txt"),
        ("intrinsics.txt", None, r"intrinsics\.txt"),
    ],
)
def test_a_broken_file_is_named(tmp_path, file, content, named):
    (write_folder(tmp_path) / file).unlink()
    if content is not None:
        put(tmp_path / file, content)
    with pytest.raises((ValueError, OSError), match=named):
        reader = RGBDFolder(tmp_path)
        Mixture([reader]).sample(reader, 0, 8, (56, 42), np.random.default_rng(0))


def test_own_sequences_may_be_named_like_scannets(tmp_path):
    write_small(tmp_path / "scene0000_00", range(2), colour=".jpg")
    assert isinstance(find_reader(tmp_path), RGBDFolder)


@pytest.mark.parametrize("stored", [METRES, np.float32(DEPTH), DEPTH], ids=["m", "mm", "integers"])
def test_a_config_with_the_former_default_unit_gives_metres(stored, tmp_path):
    write_small(tmp_path / "room", range(2), depth=stored, ending=".npy")
    (tmp_path / "old.yaml").write_text("data: {folder: {depth_scale: 1000.0}}")
    _, dataset, _ = own(tmp_path / "room", "--config", tmp_path / "old.yaml")
    assert np.allclose(dataset.readers[0].read(0, 0).depth, METRES)


def test_a_typed_unit_is_believed(tmp_path):
    write_small(tmp_path, range(2), depth=100 * METRES, ending=".npy")
    _, dataset, _ = own(tmp_path, "data.folder.depth_scale=1000")
    assert np.allclose(dataset.readers[0].read(0, 0).depth, METRES / 10)
