"""The calibration files of real cameras, tools and public data sets."""

import json

import numpy as np
import pytest
from calibrations import PINHOLE, SINGLE, STEREO, K

from common.files.cameras import read_camera
from common.files.images import write_image
from stereo import calibration


@pytest.mark.parametrize("name", SINGLE)
def test_the_colour_camera_is_read(name, tmp_path):
    text, distortion = SINGLE[name]
    (tmp_path / "camera.txt").write_text(text)
    write_image(tmp_path / "a.png", np.zeros((480, 640, 3), np.uint8))
    camera = read_camera(tmp_path / "camera.txt", tmp_path / "a.png")
    assert camera.K.ravel().tolist() == K
    assert np.trim_zeros(camera.distortion, "b").tolist() == distortion
    assert camera.size == (None if name in ("KITTI object", "NYU") else (640, 480))


@pytest.mark.parametrize("name", STEREO)
def test_the_left_camera_and_the_baseline_are_read(name, tmp_path):
    text, size = STEREO[name]
    (tmp_path / "calib.txt").write_text(text)
    camera = calibration.read_camera(tmp_path / "calib.txt", size=size)
    assert camera == pytest.approx(PINHOLE | {"doffs": 0, "baseline": 0.1})


def test_json_may_escape_any_character(tmp_path):
    text = '{"note": "\\ud83d\\ude00", "fx": 500, "fy": 501, "cx": 320, "cy": 240}'
    (tmp_path / "camera.json").write_text(text)
    assert read_camera(tmp_path / "camera.json").K.ravel().tolist() == K


@pytest.mark.parametrize(
    "text",
    [
        "[" * 100_000,
        "a: " + "[" * 100_000,
        "a0: &a0 [1, 1]\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}, *a{n}]\n" for n in range(60)),
    ],
    ids=["JSON", "YAML", "aliases"],
)
def test_absurd_nesting_is_refused_by_name(text, tmp_path):
    (tmp_path / "camera.txt").write_text(text)
    with pytest.raises(ValueError, match=r"camera\.txt"):
        read_camera(tmp_path / "camera.txt")


@pytest.mark.parametrize(
    "more",
    [
        {"distortion_model": "distortion.none"},
        {"std_distortion": [0.01, 0.02, 0.001, 0.001]},
        {"distortion_error": [0.01, 0.02, 0.001, 0.001]},
    ],
    ids=str,
)
def test_a_pinhole_gets_no_distortion_from_other_keys(more, tmp_path):
    (tmp_path / "camera.json").write_text(json.dumps(PINHOLE | more))
    assert not np.any(read_camera(tmp_path / "camera.json").distortion)


def test_colmaps_cameras_are_not_read_as_bare_numbers(tmp_path):
    (tmp_path / "cameras.txt").write_text("1 SIMPLE_PINHOLE 640 480 500 320 240\n")
    with pytest.raises(ValueError, match=r"cameras\.txt"):
        read_camera(tmp_path / "cameras.txt")


def test_ros_may_report_a_lost_message_first(tmp_path):
    lost = "A message was lost!!!\n\ttotal count change:1\n\ttotal count: 1---\n"
    (tmp_path / "camera.txt").write_text(lost + SINGLE["ROS message"][0])
    assert read_camera(tmp_path / "camera.txt").K.ravel().tolist() == K
