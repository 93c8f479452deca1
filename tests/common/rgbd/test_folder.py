"""common/rgbd/folder.py: one rule for the unit, shape, far plane and camera of an RGB-D frame. What
is unusual can be confirmed in the way that the refusal names.
"""

import json
import shutil

import invariances
import numpy as np
import pytest
from invariances import Change
from pictures import photo
from PIL import Image
from repetitions import one_of
from runs import call

from common.files.cameras import read_camera
from common.files.frames import list_frames
from common.files.images import write_image, write_png16
from common.rgbd.folder import camera_of, check_unit, list_pairs, read_rgbd, undistort
from moge.readers import read_instance, write_instance
from moge.tools import data as moge_tool
from moge.tools.sequences import find_frames
from pi3.dataset import Mixture
from pi3.inference.inputs import read_conditions
from pi3.layouts.folder import RGBDFolder
from pi3.nets.given import known_views
from pi3.tools import data as pi3_tool

pytestmark = pytest.mark.usefixtures("run_opencv_once")

SMALL = Change(size=(128, 96), focal=(110.0, 110.0))


CAMERA = {"fx": 60, "fy": 60, "cx": 31.5, "cy": 23.5}
WALL = np.full((48, 64), 2.0, np.float32) + np.linspace(0, 1, 64, dtype=np.float32)


def write(folder, stored, **stated):
    """Returns the arguments of `read_rgbd`."""
    write_image(folder / "a.png", np.zeros((48, 64, 3), np.uint8))
    depth = folder / ("d.png" if stored.dtype == np.uint16 else "d.npy")
    (write_png16 if stored.dtype == np.uint16 else np.save)(depth, stored)
    (folder / "camera.json").write_text(json.dumps(CAMERA | stated))
    return folder / "a.png", depth, read_camera(folder / "camera.json")


@pytest.mark.parametrize(
    "dtype, units, stated, typed",
    [
        (np.uint16, 1000, {}, None),
        (np.float32, 1, {}, None),
        (np.float32, 1000, {}, 1000),
        (np.float32, 1000, {"depth_scale": 1000}, None),
        (np.float32, 1, {"depth_scale": 1000}, None),
        (np.float32, 1, {"depth_scale": 0.001}, None),
        (np.uint16, 6553.5, {"scale": 6553.5}, None),
        (np.uint16, 5000, {"depth_scale": 1000}, 5000),
        (np.uint16, 1000, {"scale": 1}, None),
    ],
)
def test_the_option_then_the_file_then_the_dtype_give_the_unit(
    dtype, units, stated, typed, tmp_path
):
    image, depth, camera = write(tmp_path, (WALL * units).astype(dtype), **stated)
    check_unit(tmp_path, [depth], camera, typed)
    np.testing.assert_allclose(read_rgbd(image, depth, camera, typed)[1], WALL, atol=1e-3)


def test_an_absurd_default_unit_is_refused_and_a_typed_one_believed(tmp_path):
    _, depth, camera = write(tmp_path, WALL * 1000)
    with pytest.raises(ValueError, match="--depth_scale"):
        check_unit(tmp_path, [depth], camera, None)
    check_unit(tmp_path, [depth], camera, 1)


@pytest.mark.parametrize("units, typed", [(1, 5000), (20, None)])
def test_floats_that_may_be_metres_are_not_divided(units, typed, tmp_path):
    with pytest.raises(ValueError, match=r"d\.npy.*depth_scale"):
        read_rgbd(*write(tmp_path, WALL * units, depth_scale=1000), typed)


def test_depth_may_have_another_size_but_no_other_shape(tmp_path):
    assert read_rgbd(*write(tmp_path, WALL[::2, ::2]))[1].shape == (24, 32)
    with pytest.raises(ValueError, match=r"d\.npy.*aspect"):
        read_rgbd(*write(tmp_path, WALL[:36]))


@pytest.mark.parametrize("far, rows, expected", [(1000, 30, 0), (1000, 5, 0), (30, 30, 30)])
def test_a_far_plane_is_dropped_but_not_a_wall(far, rows, expected, tmp_path):
    stored = WALL.copy()
    stored[:rows] = far
    image, depth, camera = write(tmp_path, stored)
    check_unit(tmp_path, [depth], camera, None)
    found = read_rgbd(image, depth, camera)[1]
    assert (found[:rows] == expected).all() and np.array_equal(found[rows:], WALL[rows:])


def test_the_farthest_of_a_few_points_stays(tmp_path):
    stored = np.zeros_like(WALL)
    stored[10, :30], stored[20, 0] = 4, 80
    assert np.array_equal(read_rgbd(*write(tmp_path, stored))[1], stored)


def test_a_mask_beside_the_depth_is_applied(tmp_path):
    np.save(tmp_path / "d_mask.npy", np.float32(WALL < 2.5))
    assert np.array_equal(read_rgbd(*write(tmp_path, WALL))[1], WALL * (WALL < 2.5))


def test_a_cut_out_is_found_behind_an_opaque_image(tmp_path):
    image = np.full((40, 40, 4), 255, np.uint8)
    Image.fromarray(image).save(tmp_path / "0.png")
    image[:2, :, 3] = 0
    Image.fromarray(image).save(tmp_path / "1.png")
    np.save(tmp_path / "depth.npy", np.ones((40, 40), np.float32))
    (tmp_path / "intrinsics.txt").write_text("40 40 19.5 19.5\n")
    depth = read_rgbd(tmp_path / "1.png", tmp_path / "depth.npy", camera_of(tmp_path, "1"))[1]
    assert depth.sum(1).tolist() == [0] * 2 + [40] * 38


# ------------------------------------------------------------------------------ folders


def sequence(folder, size=(64, 48), depth_size=None, images="color", stamps=(0, 0, 0)):
    """Three frames whose depth is 1, 2 and 3 m, and whose cameras stand at x = 0, 1 and 2.
    stamps: of image, depth and pose, as offsets in seconds.
    """
    (folder / "pose").mkdir(parents=True)
    width, height = size
    (folder / "intrinsics.txt").write_text(f"{width} {width} {width / 2 - 0.5} {height / 2 - 0.5}")
    for i in range(3):
        names = [f"{1700000000.25 + i / 10 + offset:.6f}" for offset in stamps]
        write_image(folder / images / f"{names[0]}.jpg", photo(*size, seed=i))
        depth = np.full((depth_size or size)[::-1], 1000 * (i + 1), np.uint16)
        write_png16(folder / "depth" / f"{names[1]}.png", depth)
        pose = np.eye(4)
        pose[0, 3] = i
        np.savetxt(folder / "pose" / f"{names[2]}.txt", pose)
    return folder


@pytest.mark.parametrize("images", ["color", "rgb", "Images"])
def test_folders_of_other_names_with_time_stamps_of_their_own(images, tmp_path):
    source = sequence(tmp_path / "in", images=images, stamps=(0, -7e-6, 0.004))
    reader = RGBDFolder(source)
    found = [reader.read(0, number) for number in reader.numbers(0)]
    assert [(frame.depth[0, 0], frame.pose[0, 3]) for frame in found] == [(1, 0), (2, 1), (3, 2)]
    assert pi3_tool.reader_of(source) is pi3_tool.captures.plain_folder
    names, problems = moge_tool.convert(source, tmp_path / "out")
    depths = [read_instance(tmp_path / "out" / name)["depth"][0, 0] for name in names]
    assert depths == pytest.approx([1, 2, 3], rel=1e-3) and not problems


def test_a_folder_with_two_kinds_of_images_or_unknown_depth_is_refused(tmp_path):
    source = sequence(tmp_path, images="rgb")
    (source / "images").mkdir()
    with pytest.raises(ValueError, match="images/ and rgb/"):
        list_pairs(source)
    (source / "images").rmdir()
    for path in list(source.glob("depth/*")):
        path.rename(path.with_suffix(".pgm"))
    with pytest.raises(ValueError, match="16-bit PNG"):
        find_frames(source)


def test_depth_must_have_nearly_the_shape_of_its_image(tmp_path):
    scannet = RGBDFolder(sequence(tmp_path / "a", (1296, 968), (640, 480)))
    assert scannet.read(0, 0).depth.shape == (968, 1296)
    source = sequence(tmp_path / "b", (64, 36), (64, 48))
    with pytest.raises(ValueError, match=r"b/depth/.*64 x 48.*64 x 36"):
        call(pi3_tool.main, "convert", source, tmp_path / "out")


@pytest.mark.parametrize("form", ["intrinsics.txt", "camera.json", "no images"])
def test_conditions_have_the_camera_that_training_reads(form, tmp_path):
    """Of a phone, whose depth is smaller than its images."""
    source = sequence(tmp_path / "in", (280, 210), (56, 42))
    shapes = {path.stem: (210, 280, 3) for path in list_frames(source / "color")}
    expected = RGBDFolder(source).read(0, 0).intrinsics
    scale = 1.0
    if form == "camera.json":
        (source / "intrinsics.txt").unlink()
        camera = {"fx": 280, "fy": 280, "cx": 139.5, "cy": 104.5, "depth_scale": 500}
        (source / form).write_text(json.dumps(camera))
        scale = 2.0
    if form == "no images":
        (source / "color").rename(source / "elsewhere")
    given = read_conditions(source, shapes, (280, 210))
    wanted = known_views(list(shapes.values()), (280, 210), intrinsics=[expected] * 3)
    np.testing.assert_allclose(given.values["rays"], wanted.values["rays"], atol=1e-6)
    np.testing.assert_allclose(given.values["depths"][0, :, 0, 0], scale * np.array([1, 2, 3]))


# ------------------------------------------------------------------------------ unusual cameras


def converts_and_passes(tmp_path, capsys, *options):
    """The first instance, once convert and check have nothing to say against it."""
    out = tmp_path / "out"
    assert call(moge_tool.main, "convert", tmp_path / "s", out, *options) == 0
    capsys.readouterr()
    assert call(moge_tool.main, "check", out, "--out", tmp_path / "check.png") == 0
    assert "WARNING" not in capsys.readouterr().out
    return read_instance(out / "s/000")


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("unit", "scale"), one_of([(300, 1), (2e5, 1), (1e-5, 1), (15, 1000), (1, 0.001)], (300, 1))
)
def test_an_unusual_unit_can_be_confirmed(unit, scale, tmp_path, capsys):
    change = SMALL._replace(unit=unit)
    invariances.write_sequence(tmp_path / "s", change, 2)
    if unit not in (1, 15):  # these are plausible as metres
        with pytest.raises(ValueError, match="--depth_scale"):
            moge_tool.convert(tmp_path / "s", tmp_path / "first")
    found = converts_and_passes(tmp_path, capsys, "--depth_scale", scale)["depth"]
    np.testing.assert_allclose(found, invariances.view(change, 0.0).depth / scale, rtol=1e-3)


@pytest.mark.expensive
def test_whole_metres_can_be_confirmed(tmp_path, capsys):
    invariances.write_sequence(tmp_path / "s", SMALL._replace(unit=1000), 2)
    for path in (tmp_path / "s/depth").iterdir():
        np.save(path, np.load(path).round().astype(np.uint16))
    assert converts_and_passes(tmp_path, capsys, "--depth_scale", 1)["depth"].min() > 1500


@pytest.mark.expensive
def test_depth_without_a_unit_may_have_any_size(tmp_path, capsys):
    invariances.write_sequence(tmp_path / "s", SMALL._replace(unit=1000), 2)
    (tmp_path / "s/scene.json").write_text('{"metric": false}')
    assert not converts_and_passes(tmp_path, capsys)["metric"]


@pytest.mark.expensive
@pytest.mark.parametrize("centre", [(0.06, 0.13), (0.25, 0.25), (-0.2, 0.38), (0.67, 0.9)])
def test_a_tile_can_be_confirmed(centre, tmp_path, capsys):
    change = SMALL._replace(focal=(220.0, 220.0), centre=centre)
    invariances.write_sequence(tmp_path / "s", change, 2)
    with pytest.raises(ValueError, match="--camera_size 128 96"):
        moge_tool.convert(tmp_path / "s", tmp_path / "out")
    found = converts_and_passes(tmp_path, capsys, "--camera_size", 128, 96)["intrinsics"]
    np.testing.assert_allclose(found[:2, 2], centre, atol=1e-6)


@pytest.mark.expensive
def test_the_size_in_a_camera_file_confirms_no_principal_point(tmp_path):
    """The images were halved, and the file has their new size with the old intrinsics."""
    source = invariances.write_sequence(tmp_path / "s", SMALL, 2)
    shutil.rmtree(source / "intrinsics")
    camera = {"fx": 220, "fy": 220, "cx": 127.5, "cy": 95.5, "width": 128, "height": 96}
    (source / "camera.json").write_text(json.dumps(camera))
    moge_tool.convert(source, tmp_path / "out")
    assert "confirmed" not in read_instance(tmp_path / "out/s/000")
    assert call(moge_tool.main, "check", tmp_path / "out", "--out", tmp_path / "check.png") == 1


@pytest.mark.expensive
def test_pi3_names_the_option_that_trains_on_tiles(tmp_path):
    change = SMALL._replace(focal=(220.0, 220.0), centre=(0.06, 0.13))
    source = invariances.write_sequence(tmp_path / "s", change, 2)
    out = tmp_path / "out"
    with pytest.raises(ValueError, match="--camera_size 128 96"):
        call(pi3_tool.main, "convert", source, out)
    assert call(pi3_tool.main, "convert", source, out, "--camera_size", 128, 96) == 0
    assert call(pi3_tool.main, "check", out, "--out", tmp_path / "check.png") == 0
    key = 0, 2, 56, 42
    with pytest.raises(ValueError, match=r"--data\.whole_frame true"):
        Mixture(out).read(key)
    assert Mixture(out, whole_frame=True).read(key)["depth"].any()


def test_a_narrow_view_is_read(tmp_path, capsys):
    invariances.write_sequence(tmp_path / "s", SMALL._replace(focal=(12800.0, 12800.0)), 2)
    assert moge_tool.convert(tmp_path / "s", tmp_path / "out")[1] == []
    instance = read_instance(tmp_path / "out/s/000")
    assert instance["intrinsics"][0, 0] == 100 and "WARNING" not in capsys.readouterr().out

    write_instance(tmp_path / "own", instance["image"], instance["depth"], instance["intrinsics"])
    assert read_instance(tmp_path / "own")["intrinsics"][0, 0] == 100
    K = instance["intrinsics"] * [[3, 1, 1], [1, 3, 1], [1, 1, 1]]  # as if it were in pixels
    write_instance(tmp_path / "own", instance["image"], instance["depth"], K)
    with pytest.raises(ValueError, match=r'meta\.json.*"confirmed": \["intrinsics"\]'):
        read_instance(tmp_path / "own")
    write_instance(
        tmp_path / "own", instance["image"], instance["depth"], K, confirmed=["intrinsics"]
    )
    assert read_instance(tmp_path / "own")["intrinsics"][0, 0] == 300


@pytest.mark.expensive
def test_a_large_skew_is_removed(tmp_path):
    source = invariances.write_sequence(tmp_path / "s", SMALL._replace(skew=11.0), 2)
    assert RGBDFolder(source).read(0, 0).intrinsics[0, 1] == 0
    moge_tool.convert(source, tmp_path / "moge")
    pi3_tool.convert(source, tmp_path / "pi3", 800, 1, None, {})
    instance = read_instance(tmp_path / "moge/s/000")
    reader = RGBDFolder(tmp_path / "pi3")
    frame = reader.read(0, 0)
    assert frame.intrinsics[0, 1] == instance["intrinsics"][0, 1] == 0

    true = invariances.view(SMALL, 0.0)
    results = (instance["image"], instance["depth"]), (frame.image, reader.depth(frame.depth))
    for image, depth in results:
        known = depth > 0
        assert known.mean() > 0.97
        assert np.quantile(np.abs(depth / true.depth - 1)[known], 0.95) < 0.005
        assert np.median(np.abs(image.astype(int) - true.image)[known]) < 8


def test_undistortion_keeps_a_skew_as_it_is():
    view = invariances.view(SMALL._replace(skew=11.0), 0.0)
    same = undistort(np.array(view.depth), view.K, np.array([1e-9, 0, 0, 0]))
    assert np.array_equal(same, view.depth)
