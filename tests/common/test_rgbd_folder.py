"""One rule for an RGB-D frame: its unit, its shape, its far plane and its camera."""

import json

import numpy as np
import pytest

from common.files.cameras import check_centre, pinhole, read_camera
from common.files.images import write_image, write_png16
from common.rgbd.folder import check_unit, read_rgbd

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


@pytest.mark.parametrize("factor", [0.5, 0.8, 0.89, 1.25, 2])
def test_intrinsics_for_resized_images_are_refused(factor):
    K = pinhole(525, 525, 319.5, 239.5)
    with pytest.raises(ValueError, match="size 640 480"):
        check_centre(K, (round(480 * factor), round(640 * factor)), "size {} {}".format)


@pytest.mark.parametrize(
    "centre, shape", [((325.1, 249.7), (480, 640)), ((609.6, 172.9), (375, 1242))]
)
def test_the_principal_points_of_real_cameras_pass(centre, shape):
    assert check_centre(pinhole(600, 600, *centre), shape, "{} {}".format) is None
