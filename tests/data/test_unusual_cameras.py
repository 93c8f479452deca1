"""A camera is read as what it is, or refused for the true reason; what is unusual can be confirmed
in the way that the message names.
"""

import json
import shutil

import cv2
import invariances
import numpy as np
import pytest
from invariances import Change
from repetitions import one_of
from runs import call

from common.files import disk
from common.files.cameras import read_camera
from common.rgbd.folder import undistort
from moge.readers import read_instance, write_instance
from moge.tools import data as moge_tool
from pi3.dataset import Mixture
from pi3.layouts.folder import RGBDFolder
from pi3.tools import data as pi3_tool
from stereo import calibration

pytestmark = pytest.mark.usefixtures("run_opencv_once")

SMALL = Change(size=(128, 96), focal=(110.0, 110.0))
PINHOLE = {"fx": 200.0, "fy": 200.0, "cx": 320.0, "cy": 240.0}
K = [200, 0, 320, 0, 200, 240, 0, 0, 1]


@pytest.fixture(autouse=True)
def messages_come_again():
    disk.tell_once.cache_clear()


def basalt(*kinds, **more):
    cameras = [{"camera_type": kind, "intrinsics": PINHOLE | more} for kind in kinds]
    for number, camera in enumerate(cameras):
        camera["intrinsics"]["cx"] += number
    return json.dumps({"value0": {"intrinsics": cameras}})


def kalibr(number, camera, lens, coefficients, more=()):
    intrinsics = [*more, 200 + number, 200, 320, 240]
    fields = f"camera_model: {camera}\n  intrinsics: {intrinsics}\n  distortion_model: {lens}"
    return f"cam{number}:\n  {fields}\n  distortion_coeffs: {coefficients}\n"


ROS = f"distortion_model: equidistant\nD: [0, 0, 0, 0]\nK: {K}\n"
FISHEYES = [
    ("ds", basalt("ds", xi=-0.2, alpha=0.58)),
    ("ds", basalt("ds", "ds", xi=-0.2, alpha=0.58)),
    ("eucm", basalt("eucm", alpha=0.63, beta=1.04)),
    ("kb4", basalt("kb4", k1=0.003, k2=0.0007, k3=-0.002, k4=0.0002)),
    ("fov", kalibr(0, "pinhole", "fov", [0.93])),
    ("equidistant", kalibr(0, "pinhole", "equidistant", [0, 0, 0, 0])),
    ("omni", kalibr(0, "omni", "radtan", [0, 0, 0, 0], [1.7])),
    ("ds", kalibr(0, "ds", "none", [], [-0.2, 0.6])),
    ("equidistant", ROS),
    ("is_fisheye", json.dumps(PINHOLE | {"is_fisheye": True, "k1": 0.03})),
    ("OPENCV_FISHEYE", json.dumps({"camera_model": "OPENCV_FISHEYE", "frames": [PINHOLE] * 2})),
    ("EQUIRECTANGULAR", json.dumps(PINHOLE | {"camera_model": "EQUIRECTANGULAR"})),
    ("KannalaBrandt8", 'Camera.type: "KannalaBrandt8"\nCamera.fx: 200\nCamera.cx: 320\n'),
    ("MEI", "model_type: MEI\nprojection_parameters:\n  gamma1: 900\n  u0: 320\n"),
    ("fisheye", "model = fisheye\n200 200 320 240\n"),
    ("fisheye", f"Lens type: fisheye\ncamera_matrix: {K}\n"),
    ("fisheye", "model fisheye\n200 200 320 240\n"),
    ("Kannala Brandt4", f"K: {K}\nDistortion: Kannala Brandt4\nCoeffs: -0.007 0.04 0 0 0\n"),
    ("fisheye_model", f"fisheye_model: 1\ncamera_matrix: {K}\n"),
    ("EquiDistant", "EquiDistant 190.9 190.9 254.9 256.8 0.0034 0.0007 -0.002 0.0002\n"),
    ("FOV", "FOV 349.1 436.5 315.2 239.7 0.933\n640 480\ncrop\n640 480\n"),
    ("KannalaBrandt", "KannalaBrandt 380 380 510 514 0.01 0.02 0 0\n1024 1024\ncrop\n640 480\n"),
]
MENTIONS = [
    {"camera": PINHOLE, "lidar": {"projection": "spherical"}},
    PINHOLE | {"lens_type": "spherical"},
    PINHOLE | {"tracker_model": "kb4"},
]
OTHER_LENSES = [
    ("xi", PINHOLE | {"xi": 1.7}),
    ("division", PINHOLE | {"distortion_model": "division", "kappa": 0}),
    ("fisheye", {"intrinsics": PINHOLE, "meta": {"projection": "fisheye"}}),
    ("fisheye", PINHOLE | {"optics": {"lens": "fisheye"}}),
]
PINHOLES = [
    basalt("pinhole"),
    json.dumps(PINHOLE | {"is_fisheye": False, "xi": 0, "alpha": 0, "fov": 116}),
    json.dumps(PINHOLE | {"model": "DS-2CD2143", "topic": "/fisheye1/image_rect"}),
    json.dumps(PINHOLE | {"type": "fisheye, undistorted"}),
    json.dumps({"camera_matrix": K, "alpha": 0.5}),
    f"Lens FOV: 116\nlens: aspherical\ncamera_matrix: {K}\n",
    f"// lens type: not a fisheye\ncamera_matrix: {K}\n",
    f"fisheye_model: 0\n# distortion_model: equidistant\ncamera_matrix: {K}\n",
]


@pytest.mark.parametrize(("model", "text"), FISHEYES)
def test_other_lens_models_are_refused_by_name(model, text, tmp_path):
    (tmp_path / "camera.txt").write_text(text)
    message = f"camera.txt: .*model '{model}' is not supported.*undistort the images first"
    with pytest.raises(ValueError, match=message):
        read_camera(tmp_path / "camera.txt")
    with pytest.raises(ValueError, match=message):
        calibration.read_camera(tmp_path / "camera.txt", baseline=0.1)


@pytest.mark.parametrize("text", PINHOLES)
def test_pinhole_cameras_are_not_taken_for_them(text, tmp_path):
    (tmp_path / "camera.txt").write_text(text)
    assert read_camera(tmp_path / "camera.txt").K.ravel().tolist() == K


@pytest.mark.parametrize("content", MENTIONS)
def test_a_mere_mention_of_a_fisheye_is_ignored(content, tmp_path):
    path = tmp_path / "camera.json"
    path.write_text(json.dumps(content))
    assert read_camera(path).K.ravel().tolist() == K
    assert calibration.read_camera(path, baseline=0.1)["fx"] == 200


@pytest.mark.parametrize(("word", "content"), OTHER_LENSES)
def test_another_lens_model_is_refused_in_any_section(word, content, tmp_path):
    path = tmp_path / "camera.json"
    path.write_text(json.dumps(content))
    with pytest.raises(ValueError, match=f"camera.json.*'{word}'"):
        read_camera(path)
    with pytest.raises(ValueError, match=f"camera.json.*'{word}'"):
        calibration.read_camera(path, baseline=0.1)


@pytest.mark.parametrize(
    "more",
    [{"alpha": 0.12, "beta": -0.03, "gamma": 1.57}, {"is_fisheye": False, "xi": 0.0, "fov": 90}],
)
def test_angles_and_unset_flags_are_no_mention(more, tmp_path, capsys):
    (tmp_path / "camera.json").write_text(json.dumps(PINHOLE | more))
    assert read_camera(tmp_path / "camera.json").K.ravel().tolist() == K
    assert not capsys.readouterr().out


@pytest.mark.parametrize(
    "text",
    [
        "Pinhole 349 436 315 239 0\n640 480\ncrop\n640 480\n",
        "349 436 315 239 0.93\n640 480\ncrop\n640 480\n",
        "RadTan 458 457 367 248 -0.28 0.07 0 0\n752 480\ncrop\n640 480\n",
        "400 30 440 9  20 500 230 5  -0.3 0.1 0.9 2",  # K [R | t]
    ],
)
def test_other_numbers_are_not_taken_for_a_camera(text, tmp_path):
    (tmp_path / "camera.txt").write_text(text)
    with pytest.raises(ValueError, match=r"camera\.txt"):
        read_camera(tmp_path / "camera.txt")


def test_xml_is_refused(tmp_path):
    file = cv2.FileStorage(str(tmp_path / "camera.xml"), cv2.FILE_STORAGE_WRITE)
    file.write("camera_matrix", np.reshape(K, (3, 3)).astype(float))
    file.release()
    for read in (read_camera, calibration.read_camera):
        with pytest.raises(
            ValueError, match=r"camera.xml: .*XML is not supported: save it as YAML"
        ):
            read(tmp_path / "camera.xml")


@pytest.mark.parametrize(
    "text",
    [
        "%YAML:1.0\nCamera.fx: 200\nCamera.cx: 320\nCamera.p1: 0.0\nCamera.p2: 0.0\n",  # ORB-SLAM
        "distortion_parameters: {k1: 0, p1: 0, p2: 0}\nprojection_parameters: {fx: 200, cx: 320}",
        f"distortion: {{k: [0, 0, 0], p: [0, 0]}}\ncamera: {{K: {K}}}",
        json.dumps(PINHOLE | {"p1": 0, "p2": 0, "p3": 0}),
    ],
)
def test_stereo_takes_no_coefficients_for_matrices(text, tmp_path):
    (tmp_path / "camera.txt").write_text(text)
    camera = calibration.read_camera(tmp_path / "camera.txt", baseline=0.1)
    assert (camera["fx"], camera["cx"], camera["doffs"]) == (200, 320, 0)


def test_a_rig_with_a_fisheye_gives_its_other_cameras(tmp_path):
    path = tmp_path / "rig.yaml"
    path.write_text(kalibr(0, "pinhole", "fov", [0.9]) + kalibr(1, "pinhole", "radtan", [0.1] * 4))
    assert read_camera(path, name="cam1").K[0, 0] == 201
    with pytest.raises(ValueError, match="'fov' is not supported"):
        read_camera(path, name="cam0")
    assert calibration.read_camera(path, baseline=0.1, camera="cam1")["fx"] == 201
    with pytest.raises(ValueError, match="'fov' is not supported"):
        calibration.read_camera(path, baseline=0.1, camera="cam0")
    path.write_text(basalt("kb4", "pinhole"))
    assert read_camera(path, name="intrinsics 1").K[0, 2] == 321
    path.write_text(f"{ROS}P: [150, 0, 320, -15, 0, 150, 240, 0, 0, 0, 1, 0]\n")
    assert read_camera(path, name="rectified").K[0, 0] == 150
    assert calibration.read_camera(path)["baseline"] == 0.1


@pytest.mark.parametrize("metres", [45, 0.0008])
def test_an_unusual_baseline_can_be_confirmed(metres, tmp_path):
    (tmp_path / "K.txt").write_text(f"4000 0 320 0 4000 240 0 0 1\n{metres}\n")
    with pytest.raises(ValueError, match=f"confirm it with --baseline {metres}"):
        calibration.read_camera(tmp_path / "K.txt")
    assert calibration.read_camera(tmp_path / "K.txt", baseline=metres)["baseline"] == metres


def test_a_vertical_baseline_is_named(tmp_path):
    (tmp_path / "right.yaml").write_text("P: [150, 0, 320, 0, 0, 150, 240, -15, 0, 0, 1, 0]\n")
    with pytest.raises(ValueError, match="vertical baseline: rotate both images by 90 degrees"):
        calibration.read_camera(tmp_path / "right.yaml")


# ------------------------------------------------------------------------------ moge and pi3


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
    with pytest.raises(ValueError, match=r"data\.whole_frame=true"):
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
