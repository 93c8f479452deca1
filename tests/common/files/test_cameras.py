"""common/files/cameras.py, and stereo/calibration.py, which builds on it. A calibration is read by
its names, in any order, or is refused for the true reason.
"""

import json
import os
import random
import re
from contextlib import suppress
from itertools import count
from unittest import mock

import cv2
import numpy as np
import pytest
import yaml
from calibrations import KITTI_RAW, SINGLE, STEREO, K, kalibr_camera

from common.files import cameras
from common.files.cameras import check_centre, pinhole, read_camera
from common.files.images import write_image
from stereo import calibration

SIZE = {"width": 640, "height": 480}
PINHOLE = [500, 501, 320, 240]
CAMERA = dict(zip(("fx", "fy", "cx", "cy"), PINHOLE, strict=True))
RIG = CAMERA | {"baseline": 0.1}
EXPECTED = RIG | {"doffs": 0}
RAW = {"K": [585, 0, 310, 0, 586, 250, 0, 0, 1]}
LENS = [-0.2, 0.05, 0.001, 0.002, 0.01]
RADIAL, TANGENTIAL = [-0.2, 0.05, 0.01], [0.001, 0.002]


def projection(baseline=0, fx=500, cx=320):
    return [fx, 0, cx, -fx * baseline, 0, 501, 240, 0, 0, 0, 1, 0]


def prefixed(prefix, fields):
    return {f"{prefix}.{key}": value for key, value in fields.items()}


def named(names, numbers=PINHOLE):
    return dict(zip(names.split(), numbers, strict=True))


def as_yaml(content):
    return yaml.safe_dump(json.loads(json.dumps(content)), sort_keys=False)  # without anchors


def as_lines(content):
    return "".join(f"{key} = {value}\n" for key, value in content.items())


def cases(table):
    return pytest.mark.parametrize("content", table.values(), ids=table)


@pytest.fixture
def write(tmp_path):
    """Writes a text, or else JSON, to a new file."""
    numbers = count()

    def write(content):
        path = tmp_path / f"{next(numbers)}.txt"
        path.write_text(content if isinstance(content, str) else json.dumps(content))
        return path

    return write


def read_stereo(path, **options):
    return calibration.read_camera(path, **{"size": (640, 480)} | options)


def common_pinhole(path):
    return read_camera(path).K[[0, 1, 0, 1], [0, 1, 2, 2]].tolist()


def stereo_pinhole(path):
    return list(map(read_stereo(path, baseline=0.1).get, CAMERA))


both_readers = pytest.mark.parametrize("read", [common_pinhole, stereo_pinhole])
ORB_SLAM = prefixed("Camera1", CAMERA) | prefixed("Camera2", CAMERA | {"cx": 333})
ORB_SLAM |= prefixed("Camera", SIZE)


def refusals(table):
    return pytest.mark.parametrize("content, message", table.values(), ids=table)


def image_of(folder, width=640, height=480):
    write_image(folder / f"{width}.png", np.zeros((height, width, 3), np.uint8))
    return folder / f"{width}.png"


# ------------------------------------------------------------------------------ bare matrices


MATRIX = np.array([[285.5, 0, 159.5], [0, 280.25, 119.5], [0, 0, 1]])
ROWS = [" ".join(map(str, row)) for row in MATRIX]
MATRICES = {
    "lines": "\n".join(ROWS),
    "one line, commas": ", ".join(ROWS).replace(" ", ", "),
    "printed by numpy": str(MATRIX),
    "matlab": f"[{'; '.join(ROWS)}]",
    "a mark of Windows": "\ufeff" + "\r\n".join(ROWS) + "\r\n\r\n",
    "comments": "# fx 0 cx 1\n" + "\n".join(ROWS) + "  # mine\n",
    "fx fy cx cy": "285.5 280.25 159.5 119.5\n",
    "4 x 4": "\n".join(f"{row} 0" for row in ROWS) + "\n0 0 0 1\n",
    "decimal commas": ";".join(ROWS).replace(" ", ";").replace(".", ","),
    "a title": "Camera 3 of 4\n\n" + "\n".join(ROWS),
    "decimal commas and spaces": "\n".join(ROWS).replace(".", ","),
    "column by column": "\n".join(" ".join(map(str, row)) for row in MATRIX.T),
    "names in another order": "PPX: 159.5 PPY: 119.5 Fx: 285.5 Fy: 280.25",
    "names alone": "cx 159,5\ncy 119,5\nfx 285,5\nfy 280,25\n",
    "ROS": f"height: 240\nK: [{', '.join(ROWS).replace(' ', ', ')}]\nD: [0.0, 0.0]",
    "OpenCV's JSON in a line": (
        '{"model": "pinhole", "K": {"rows": 3, "cols": 3, "data": ['
        f"{' '.join(ROWS).replace(' ', ', ')}]}}}}"
    ),
    "a list of YAML": "K:\n- " + "\n- ".join(" ".join(ROWS).split()),
    "decimal commas in quotes": 'fx,fy,cx,cy\n"285,5","280,25","159,5","119,5"\n',
    "a header": "fy;fx;cx;cy\n280,25;285,5;159,5;119,5\n",
    "OpenCV": f"K: !!opencv-matrix\n  rows: 3\n  data: [ {', '.join(ROWS).replace(' ', ', ')} ]",
}


@pytest.mark.parametrize("kind", MATRICES)
def test_a_camera_matrix_in_any_form(tmp_path, kind):
    (tmp_path / "K.txt").write_text(MATRICES[kind], encoding="utf-8")
    np.testing.assert_array_equal(read_camera(tmp_path / "K.txt").K, MATRIX)


@pytest.mark.parametrize(
    "text",
    [
        "Tracked points\n# {}\n{}\n",
        "Clip 3 of 12\n\n# {}\n{}\n",
        "# {}\n# clicked on Monday\n{}\n",
        "# version 2\nTake 7\n# left camera\n# {}\n#\n\n# 2 rows follow\n{}\n",
        "Camera\ncx cy fx fy\n320 240 500 501\n",
        "## CX CY FX FY\n320 240 500 501\n",
        "# columns: cx cy fx fy (px)\n320 240 500 501\n",
        "# cx cy fx fy\nfy fx cy cx\n501 500 240 320\n",  # the header wins over a comment
    ],
)
def test_a_row_of_numbers_is_read_by_its_header(text, write):
    for separator in " ,;\t":
        lines = (it.replace(" ", separator) for it in ("cx cy fx fy", "320 240 500 501"))
        content = text.format(*lines).replace("240", "240.5")
        assert read_camera(write(content)).K.tolist() == [[500, 0, 320], [0, 501, 240.5], [0, 0, 1]]


@pytest.mark.parametrize("fy", [480, -480])
def test_a_negative_focal_length_gets_a_warning(fy, tmp_path, capsys):
    np.savetxt(tmp_path / "K.txt", [[481.2, 0, 319.5], [0, fy, 239.5], [0, 0, 1]])
    assert read_camera(tmp_path / "K.txt").K[1, 1] == 480
    assert capsys.readouterr().out.count("mirror that axis") == (fy < 0)


@pytest.mark.parametrize("is_old", [False, True])
def test_a_camera_file_is_parsed_again_only_when_it_changes(is_old, tmp_path):
    path = tmp_path / "camera.json"
    with mock.patch.object(cameras, "_cameras_of", wraps=cameras._cameras_of) as parse:
        for focal in (100, 200):
            path.write_text(json.dumps({"fx": focal, "cx": 30, "cy": 20}))
            if is_old:
                os.utime(path, (focal, focal))
            for _ in range(10):
                matrix = read_camera(path).K
                assert matrix[0].tolist() == [focal, 0, 30]
                matrix[:] = 0  # callers shift the principal point in place
    assert parse.call_count <= 4


# ------------------------------------------------------------------------------ names


CAMERAS = {
    "centre first": {"principal_point": [320, 240], "focal_length": [500, 501]},
    "MATLAB": {"FocalLength": [500, 501], "PrincipalPoint": [320, 240]},
    "fu first": named("fu fv cu cv"),
    "cu first": dict(sorted(named("fu fv cu cv").items())),
    "Cityscapes": {"extrinsic": {"baseline": 0.1}, "intrinsic": named("fx fy u0 v0")},
    "ORB-SLAM3": ORB_SLAM | {"Stereo.b": 0.1},
    "OpenGL's projection": {"K": K, "projection": np.diag([1.5, 2, -1, 0]).tolist()},
    "px": {key: f"{CAMERA[key]} px" for key in sorted(CAMERA)},
    "pixels": {key: f"{value} pixels" for key, value in CAMERA.items()},
    "a section of units": CAMERA | {"units": {"fx": "pixels"}},
    "a section of flags": CAMERA | {"fixed": {"fx": True}},
    "an empty section": {"camera": CAMERA, "override": {"fx": None}},
}


@both_readers
@cases(CAMERAS)
def test_a_camera_is_read_by_its_names(read, content, write):
    for form in (json.dumps, as_yaml):
        assert read(write(form(content))) == pytest.approx(PINHOLE)


DEPTH = {"fx": 385, "fy": 385, "cx": 318, "cy": 241}
# {name: (content, distortion)} of the colour camera, in files that give its size
WITH_SIZE = {
    "depth first": ({"depth": DEPTH | SIZE, "color": CAMERA | SIZE}, []),
    "by size": ({"a": DEPTH | {"width": 848, "height": 480}, "b": CAMERA | SIZE}, []),
    "nested": (
        {
            "depth": {"intrinsics": DEPTH, "size": {"width": 320, "height": 288}},
            "color": {"intrinsics": CAMERA, "size": SIZE, "distortion": LENS[:4]},
        },
        LENS[:4],
    ),
    "BundleFusion": (
        "m_depthWidth = 320\nm_depthHeight = 240\nm_colorWidth = 640\nm_colorHeight = 480\n"
        "m_calibrationDepthIntrinsic = 385 0 318 0 0 385 241 0 0 0 1 0 0 0 0 1\n"
        "m_calibrationColorIntrinsic = 500 0 320 0 0 501 240 0 0 0 1 0 0 0 0 1\n",
        [],
    ),
    "EuRoC": (
        f"%YAML:1.0\nT_BS:\n  cols: 4\n  rows: 4\n  data: [{'1, 0, 0, 0, 0, ' * 3}1]\n"
        f"resolution: [640, 480]\nintrinsics: {PINHOLE} #fu, fv, cu, cv\n"
        f"distortion_model: radial-tangential\ndistortion_coefficients: {LENS[:4]}\n",
        LENS[:4],
    ),
    "ROS, D first": (
        f"height: 480\nwidth: 640\nD: {[*LENS, 0.3, 0.2, 0.1]}\nK: {K}\nP: {projection(fx=600)}\n"
        "roi:\n  height: 0\n  width: 0\n",
        [*LENS, 0.3, 0.2, 0.1],
    ),
    "ROS, after a lost message": (
        "A message was lost!!!\n\ttotal count change:1\n\ttotal count: 1---\n"
        + SINGLE["ROS message"][0],
        LENS[:4],
    ),
}
WITHOUT_SIZE = {
    "KITTI's odometry": (f"P0: 500 0 320 0 0 501 240 0 0 0 1 0\nTr: {'1 ' * 12}\n", []),
    "a list": ([{"name": "ir"} | DEPTH, {"name": "main"} | CAMERA], []),
    "in keys": ({"depth_intrinsics": RAW["K"], "rgb_intrinsics": K}, []),
    "any names": ({"dist": [LENS[:4]], "mtx": K, "rvec": [1, 2, 3]}, LENS[:4]),
    "quoted": ('fx: "500"\nfy: "501"\ncx: "320"\ncy: \'240\'\n', []),
}
COLOUR_CAMERAS = SINGLE | WITH_SIZE | WITHOUT_SIZE


@pytest.mark.parametrize("name", COLOUR_CAMERAS)
def test_the_colour_camera_is_read(name, write, tmp_path):
    content, distortion = COLOUR_CAMERAS[name]
    camera = read_camera(write(content), image_of(tmp_path))
    assert camera.K.ravel().tolist() == K
    assert np.trim_zeros(camera.distortion, "b").tolist() == distortion
    assert camera.size == (None if name in ("KITTI object", "NYU", *WITHOUT_SIZE) else (640, 480))


def test_the_choice_of_a_camera_is_printed_or_left_to_the_user(write, tmp_path, capsys):
    path, image = write(WITH_SIZE["depth first"][0]), image_of(tmp_path)
    read_camera(path, image)
    assert "'color'" in capsys.readouterr().out
    assert read_camera(path, image, "depth").K[0, 0] == 385

    path = write(re.sub("  rostopic.*\n", "", kalibr_camera(0, 320) + kalibr_camera(1, 330)))
    with pytest.raises(ValueError, match=r"'cam0.*'cam1.*--camera"):
        read_camera(path, image)
    assert read_camera(path, image, "cam1").K[0, 2] == 330
    with pytest.raises(ValueError, match=r"'cam2'.*'cam0"):
        read_camera(path, image, "cam2")

    path = write(KITTI_RAW.replace("K_02: 5.85", "K_02: 5.87"))
    image = image_of(tmp_path, 700, 512)  # before rectification
    with pytest.raises(ValueError, match="'00', '01', '02', '03'"):
        read_camera(path, image)
    assert read_camera(path, image, "02").K[0, 0] == 587

    rectified = read_camera(write(WITH_SIZE["ROS, D first"][0]), name="rectified")
    assert rectified.K[0, 0] == 600 and not rectified.distortion.any()


LENSES = {
    "two lists": CAMERA | {"radial_distortion": RADIAL, "tangential_distortion": TANGENTIAL},
    "nested lists": CAMERA | {"distortion": {"radial": RADIAL, "tangential": TANGENTIAL}},
    "kc": CAMERA | {"kc": LENS},
    "two words": as_lines(CAMERA | {"Distortion coefficients": LENS}),
    "Kalibr's names": named("fu fv cu cv k1 k2 r1 r2 k3", PINHOLE + LENS),
    "a list with p1 and p2": CAMERA | {"radial": RADIAL} | named("p1 p2", TANGENTIAL),
    "ost.txt": SINGLE["ROS ost.txt"][0].replace("0.002 0\n", "0.002 0.01\n"),
}


@cases(LENSES)
def test_distortion_is_returned_in_the_order_of_opencv(content, write):
    camera = read_camera(write(content))
    assert camera.K.ravel().tolist() == K
    assert np.trim_zeros(camera.distortion, "b").tolist() == LENS


def test_the_unit_of_depth_may_have_a_prefix(write):
    assert read_camera(write(CAMERA | {"depth.depth_scale": 5000})).depth_scale == 5000


NO_CAMERAS = {
    "too few numbers": ("0 1 2\n0 x 2\n", ""),
    "no principal point": ("500 0 0 0 500 0 0 0 1", "cx and cy are 0"),
    "COLMAP's cameras": ("1 SIMPLE_PINHOLE 640 480 500 320 240\n", ""),
    "DSO's pinhole": ("Pinhole 349 436 315 239 0\n640 480\ncrop\n640 480\n", ""),
    "DSO's FOV": ("349 436 315 239 0.93\n640 480\ncrop\n640 480\n", ""),
    "DSO's RadTan": ("RadTan 458 457 367 248 -0.28 0.07 0 0\n752 480\ncrop\n640 480\n", ""),
    "K [R | t]": ("400 30 440 9  20 500 230 5  -0.3 0.1 0.9 2", ""),
    "millimetres": (
        {"focal_length": 24, "principal_point": [320, 240], "pixel_size": 0.0048},
        "focal_length",
    ),
    "deep JSON": ("[" * 100_000, ""),
    "deep YAML": ("a: " + "[" * 100_000, ""),
    "aliases": (
        "a0: &a0 [1, 1]\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}, *a{n}]\n" for n in range(60)),
        "",
    ),
}


@refusals(NO_CAMERAS)
def test_what_is_no_camera_is_refused(content, message, write):
    with pytest.raises(ValueError, match=rf"0\.txt.*{message}"):
        read_camera(write(content))


UNUSABLE = {
    "unknown names": (named("alpha beta mid_u mid_v"), "alpha"),
    "unknown names, centre first": (
        named("mid_u mid_v alpha beta", [320, 240, 500, 501]),
        "mid_u.*fx, fy, cx and cy",
    ),
    "an unset left camera": ({"left": CAMERA | {"fx": "N/A"}, "right": CAMERA}, "fx is"),
    "normalised": ("0.58 0 0.5\n0 1.92 0.5\n0 0 1\n", "in pixel"),
    "xi": (CAMERA | {"xi": 1.7}, "'xi'"),
    "division": (CAMERA | {"distortion_model": "division", "kappa": 0}, "'division'"),
    "a fisheye beside": ({"intrinsics": CAMERA, "meta": {"projection": "fisheye"}}, "'fisheye'"),
    "a fisheye inside": (CAMERA | {"optics": {"lens": "fisheye"}}, "'fisheye'"),
    "the lens of a rig": (
        {"name": "rig", "lens": "fisheye", "left": RIG, "right": RIG},
        "'fisheye'",
    ),
    "a lens for all": ({"camera": {"lens": "fisheye"}, "left": RIG, "right": RIG}, "'fisheye'"),
    "a panorama": (RIG | {"camera_type": "panoramic camera"}, "model 'panoramic"),
    **{
        f"a section '{part}'": ({"intrinsics": RIG, part: {"model": "kb4", "k1": 0.1}}, "'kb4'")
        for part in ("camera", "lens", "distortion")
    },
}


@both_readers
@refusals(UNUSABLE)
def test_both_readers_name_what_they_cannot_use(read, content, message, write):
    with pytest.raises(ValueError, match=rf"0\.txt.*{message}"):
        read(write(content))


@both_readers
@pytest.mark.parametrize("form", [json.dumps, as_yaml, as_lines])
@pytest.mark.parametrize("value", ["N/A", np.inf])
def test_a_focal_length_that_is_no_number_is_named(read, form, value, write):
    with pytest.raises(ValueError, match="fx is"):
        read(write(form(RIG | {"fx": value})))


@both_readers
def test_xml_is_refused(read, tmp_path):
    file = cv2.FileStorage(str(tmp_path / "camera.xml"), cv2.FILE_STORAGE_WRITE)
    file.write("camera_matrix", np.reshape(K, (3, 3)).astype(float))
    file.release()
    with pytest.raises(ValueError, match=r"camera\.xml.*XML.*YAML"):
        read(tmp_path / "camera.xml")


# ------------------------------------------------------------------------------ lens models


def basalt(*kinds, **more):
    cameras = [{"camera_type": kind, "intrinsics": CAMERA | more} for kind in kinds]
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
    ("is_fisheye", json.dumps(CAMERA | {"is_fisheye": True, "k1": 0.03})),
    ("OPENCV_FISHEYE", json.dumps({"camera_model": "OPENCV_FISHEYE", "frames": [CAMERA] * 2})),
    ("EQUIRECTANGULAR", json.dumps(CAMERA | {"camera_model": "EQUIRECTANGULAR"})),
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

PINHOLES = [
    basalt("pinhole"),
    CAMERA | {"is_fisheye": False, "xi": 0, "alpha": 0, "fov": 116},
    CAMERA | {"alpha": 0.12, "beta": -0.03, "gamma": 1.57},
    CAMERA | {"model": "DS-2CD2143", "topic": "/fisheye1/image_rect"},
    CAMERA | {"type": "fisheye, undistorted"},
    CAMERA | {"distortion_model": "distortion.none"},
    CAMERA | {"std_distortion": [0.01, 0.02, 0.001, 0.001]},
    CAMERA | {"distortion_error": [0.01, 0.02, 0.001, 0.001]},
    {"note": "\N{GRINNING FACE}"} | CAMERA,  # whose escape in JSON is not valid in YAML
    {"camera_matrix": K, "alpha": 0.5},
    f"Lens FOV: 116\nlens: aspherical\ncamera_matrix: {K}\n",
    f"// lens type: not a fisheye\ncamera_matrix: {K}\n",
    f"fisheye_model: 0\n# distortion_model: equidistant\ncamera_matrix: {K}\n",
]


@both_readers
@pytest.mark.parametrize(("model", "text"), FISHEYES)
def test_other_lens_models_are_refused_by_name(read, model, text, write):
    with pytest.raises(ValueError, match=rf"0\.txt.*'{model}'.*undistort"):
        read(write(text))


@pytest.mark.parametrize("content", PINHOLES)
def test_a_pinhole_gets_no_lens_from_other_entries(content, write, capsys):
    camera = read_camera(write(content))
    assert camera.K.ravel().tolist() == K and not camera.distortion.any()
    assert not capsys.readouterr().out


WIDE = RIG | {"fx": 90}
NO_FISHEYES = [
    {"camera": RIG, "lidar": {"projection": "spherical"}},
    RIG | {"lens_type": "spherical"},
    RIG | {"tracker_model": "kb4"},
    RIG | {"type": "PERSP", "panorama_type": "FISHEYE_EQUISOLID"},  # Blender's defaults
    {"camera": RIG | {"cycles": {"panorama_type": "FISHEYE_EQUISOLID", "fisheye_fov": 3.14}}},
    RIG | {"trajectory_type": "spherical"},
    RIG | {"frame_sampling_type": "equidistant"},
    RIG | {"light": {"type": "omni"}},
    RIG | {"light": {"type": "omni", "power": 3}},
    RIG | {"objects": [{"type": "cylindrical can", "id": 3}]},
    RIG | {"camera_model": "PINHOLE", "original_camera_model": "OPENCV_FISHEYE"},
    RIG | {"undistorted_from_fisheye": True},
    RIG | {"alpha": 0.5},  # OpenCV's zoom, or a skew
    RIG | {"xi": [0.1, 0, 0, 0, 0, 0]},  # a pose
    {"left": RIG | {"model": "pinhole"}, "tracking": WIDE | {"model": "kb4"}},
    {"left": RIG | {"fisheye": False}, "tracking": WIDE | {"fisheye": True}},
    {"left": RIG | {"lens": "pinhole"}, "tracking": WIDE | {"lens": "fisheye"}},
    RIG | {"environment": {"file": "sky.hdr", "projection": "EQUIRECTANGULAR"}},
    RIG | {"model": "Panoramic Dome 5"},  # a product
    RIG | {"camera_name": "fisheye", "distortion_model": "plumb_bob"},  # ROS
    RIG | {"camera": "omni"},
]


@both_readers
@pytest.mark.parametrize("content", NO_FISHEYES)
def test_other_entries_do_not_make_a_camera_a_fisheye(read, content, write):
    assert read(write(content)) == PINHOLE


@both_readers
@pytest.mark.parametrize("key", ["lens", "projection", "distortion", "model"])
@pytest.mark.parametrize("model", ["fisheye", "Panoramic", "PANORAMA_360"])
def test_the_lens_of_the_camera_itself_is_refused(read, key, model, write):
    camera = RIG | {"type": "rgb", key: model}
    beside = {"intrinsics": RIG, "camera": {key: model}}
    for content in (camera, beside, {"left": camera, "right": camera}):
        with pytest.raises(ValueError, match=f"model '{model}'"):
            read(write(content))


def test_a_rig_with_a_fisheye_gives_its_other_cameras(tmp_path):
    path = tmp_path / "rig.yaml"
    path.write_text(kalibr(0, "pinhole", "fov", [0.9]) + kalibr(1, "pinhole", "radtan", [0.1] * 4))
    assert read_camera(path, name="cam1").K[0, 0] == 201
    with pytest.raises(ValueError, match="'fov'"):
        read_camera(path, name="cam0")
    assert calibration.read_camera(path, baseline=0.1, camera="cam1")["fx"] == 201
    with pytest.raises(ValueError, match="'fov'"):
        calibration.read_camera(path, baseline=0.1, camera="cam0")
    path.write_text(basalt("kb4", "pinhole"))
    assert read_camera(path, name="intrinsics 1").K[0, 2] == 321
    path.write_text(f"{ROS}P: [150, 0, 320, -15, 0, 150, 240, 0, 0, 0, 1, 0]\n")
    assert read_camera(path, name="rectified").K[0, 0] == 150
    assert calibration.read_camera(path)["baseline"] == 0.1


# ------------------------------------------------------------------------------ sizes


FOREIGN_SIZES = {
    "board in squares": {"camera": RIG, "chessboard": {"width": 8, "height": 6}},
    "board in millimetres": {"camera": RIG, "chessboard": {"width": 600, "height": 450}},
    "board_width": RIG | {"board_width": 8, "board_height": 6},
    "larger stream": {"left": RIG, "color": {"width": 1280, "height": 960}},
    "similar stream": {"left": RIG, "color": {"width": 672, "height": 512}},
    "depth sensor": prefixed("Camera", RIG)
    | prefixed("Depth", named("fx fy cx cy width height", [250, 250, 160, 120, 320, 240])),
}


@cases(FOREIGN_SIZES)
def test_the_size_of_something_else_is_not_the_images(content, write):
    assert read_camera(write(content)).size is None
    options = {"camera": "Camera"} if "Depth.fx" in content else {}
    assert read_stereo(write(content), **options) == pytest.approx(EXPECTED)


@cases({"VINS": SIZE | {"projection_parameters": RIG}, "ORB-SLAM3": CAMERAS["ORB-SLAM3"]})
def test_an_enclosing_size_scales_the_camera(content, write):
    path = write(as_yaml(content))
    assert read_camera(path).size == (640, 480)
    assert read_stereo(path, size=(512, 384))["fx"] == pytest.approx(400)


@pytest.mark.parametrize("section", ["image", "video", "capture", "sensor"])
def test_an_off_centre_camera_keeps_its_size(section, write):
    path = write({section: SIZE, "intrinsics": CAMERA | {"cx": 360}})
    assert read_camera(path).size == (640, 480)


def test_a_centred_camera_takes_the_size_of_its_image_section_only(write):
    camera = "camera: {fx: 422.8, fy: 422.8, cx: 424.2, cy: 238.6, baseline: 0.05}\n"

    def fx(section: str, size: tuple[int, int]) -> float:
        return read_stereo(write(camera + section), size=size, say=print)["fx"]

    assert fx("network: {width: 832, height: 480}", (848, 480)) == pytest.approx(422.8)
    assert fx("image: {width: 848, height: 480}", (832, 480)) == pytest.approx(422.8 * 832 / 848)
    with pytest.raises(ValueError, match=r"2\.txt.*--intrinsics"):
        fx("grabber: {width: 848, height: 480}", (424, 240))


@pytest.mark.parametrize("mode, size", [("FHD1200", (1920, 1200)), ("SVGA", (960, 600))])
def test_the_modes_of_zed_cameras_have_their_sizes(mode, size, tmp_path):
    (tmp_path / "SN1.conf").write_text(f"[LEFT_CAM_{mode}]\nfx=700\nfy=700\ncx=480\ncy=300\n")
    assert read_camera(tmp_path / "SN1.conf").size == size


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


# ------------------------------------------------------------------------------ stereo rigs


@pytest.mark.parametrize("name", STEREO)
def test_the_left_camera_and_the_baseline_are_read(name, write):
    text, size = STEREO[name]
    assert read_stereo(write(text), size=size) == pytest.approx(EXPECTED)


PAIR = {"left": CAMERA, "right": CAMERA, "baseline": 0.1}
RIGS = {
    "P beside raw cameras": {"left": RAW, "right": RAW, "P1": projection(), "P2": projection(0.1)},
    "left and right": PAIR,
    "l and r": {"cam_l": CAMERA, "cam_r": CAMERA | {"cx": 330}, "baseline": 0.1},
    "P of a colour camera": PAIR | {"color": {"P": projection(fx=620)}},
    "zero baseline": {"cam0": CAMERA | {"baseline": 0}, "cam1": RIG},
    "signed baselines": {"cam0": RIG, "cam1": CAMERA | {"baseline": -0.1}},
    "bf": ORB_SLAM | {"Camera.bf": 50},
    "metres": {key: f"{value} px" for key, value in CAMERA.items()} | {"baseline": "0.1 m"},
    "gain of blue": {
        "stereo": {"baseline": 0.1},
        "camera": {"intrinsics": CAMERA, "gain": {"r": 1.2, "g": 1, "b": 1.5}},
    },
}
TWO_RIGS = {"front": PAIR | {"baseline": 0.25}, "rear": PAIR}

MORE_RIGS = {
    "side by side": RIG | {"resolution": "1280 x 480"},
    "a baseline of unknown name": named("fu fv cu cv") | {"stereo_baseline": 0.1},
    "rectified and raw": {"left_raw": RAW, "left_rect": RIG},
    "rectified and colour": {"left_color": RAW, "left_rect": RIG},
    "the size of the raw images": {"width": 752, "height": 480, "rectified": RIG},
}


@cases(RIGS | MORE_RIGS)
def test_stereo_joins_the_sections_of_one_rig(content, write):
    assert read_stereo(write(content)) == pytest.approx(EXPECTED)


def test_one_focal_length_serves_both_axes(write):
    path = write(as_lines(named("f cx cy doffs baseline", [500, 320, 240, 31, 0.1])))
    assert read_stereo(path) == EXPECTED | {"fy": 500, "doffs": 31}


def test_a_named_rig_has_its_own_baseline(write):
    assert read_stereo(write(TWO_RIGS), camera="rear") == EXPECTED
    assert read_stereo(write(TWO_RIGS), camera="front")["baseline"] == 0.25


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("0007", {"0006.png": RIG | {"baseline": 0.167}, "0007.png": RIG}),
        ("0007", {"baseline": 0.1, "0006.png": CAMERA, "0007.png": CAMERA}),
        ("left", PAIR),
        ("turn_left", {"turn_left": RIG, "turn_right": RIG, "left_lane": RIG | {"fx": 700}}),
    ],
)
def test_a_pair_finds_its_entry(name, content, write):
    assert read_stereo(write(content), name=name) == EXPECTED


def test_doffs_comes_from_the_right_cameras_section(write):
    path = write({"left": {"P": projection()}, "right": {"P": projection(0.1, cx=350)}})
    assert read_stereo(path) == EXPECTED | {"doffs": 30}


@pytest.mark.parametrize(
    "text",
    [
        "%YAML:1.0\nCamera.fx: 500\nCamera.cx: 320\nCamera.p1: 0.0\nCamera.p2: 0.0\n",  # ORB-SLAM
        "distortion_parameters: {k1: 0, p1: 0, p2: 0}\nprojection_parameters: {fx: 500, cx: 320}",
        f"distortion: {{k: [0, 0, 0], p: [0, 0]}}\ncamera: {{K: {K}}}",
        (CAMERA | {"p1": 0, "p2": 0, "p3": 0}),
    ],
)
def test_stereo_takes_no_coefficients_for_matrices(text, write):
    camera = calibration.read_camera(write(text), baseline=0.1)
    assert (camera["fx"], camera["cx"], camera["doffs"]) == (500, 320, 0)


NO_RIGS = {
    "a tie": (TWO_RIGS, "(?=.*'front)(?=.*'rear).*--camera"),
    "the other sign": (f"P: {projection(-0.1)}", r"P\[0, 3\].*--baseline 0\.1$"),
    "vertical": ("P: [150, 0, 320, 0, 0, 150, 240, -15, 0, 0, 1, 0]\n", "vertical baseline"),
}


@refusals(NO_RIGS)
def test_stereo_names_what_is_wrong_with_a_rig(content, message, write):
    with pytest.raises(ValueError, match=message):
        read_stereo(write(content))


@pytest.mark.parametrize("form", [json.dumps, as_yaml, as_lines])
@pytest.mark.parametrize("value", ["1.8 cm", "6 cm"])
def test_centimetres_are_not_taken_for_metres(form, value, write):
    with pytest.raises(ValueError, match="in metres"):
        read_stereo(write(form(CAMERA | {"baseline": value})))


@pytest.mark.parametrize("metres", [45, 0.0008])
def test_an_unusual_baseline_can_be_confirmed(metres, tmp_path):
    (tmp_path / "K.txt").write_text(f"4000 0 320 0 4000 240 0 0 1\n{metres}\n")
    with pytest.raises(ValueError, match=f"--baseline {metres}"):
        calibration.read_camera(tmp_path / "K.txt")
    assert calibration.read_camera(tmp_path / "K.txt", baseline=metres)["baseline"] == metres


# ------------------------------------------------------------------------------ any order


UNRELATED = [
    {"chessboard": {"width": 8, "height": 6, "square": 0.03}},
    {"preview": {"width": 320, "height": 240}},
    {"window": {"width": 600, "height": 500}},
    {"imu": {"rate": 200, "bias": [0.1, 0.2, 0.3]}},
    {"roi": {"x": 10, "y": 10, "width": 620, "height": 460}},
    {"crop": [20, 20, 600, 440]},
    {"white_balance": {"r": 1.2, "g": 1, "b": 1.5}},
    {"serial": 20417, "rms": 0.21},
    {"name": "bench"},
]
ANY_ORDER = CAMERAS | RIGS | FOREIGN_SIZES | {"two rigs": TWO_RIGS}
ANY_ORDER |= {name: content for name, content in LENSES.items() if isinstance(content, dict)}


def shuffled(content, rng):
    if not isinstance(content, dict):
        return content
    return {key: shuffled(content[key], rng) for key in rng.sample(list(content), len(content))}


def common_values(path):
    camera = read_camera(path)
    return (*camera.K.ravel().tolist(), *camera.distortion.tolist(), camera.size)


def stereo_values(path):
    return tuple(round(value, 6) for value in read_stereo(path).values())


@pytest.mark.parametrize("read", [common_values, stereo_values])
@pytest.mark.parametrize("extra", [{}, *UNRELATED], ids=lambda it: next(iter(it), "nothing"))
def test_order_and_unrelated_entries_give_the_same_camera_or_an_error(read, extra, write):
    rng = random.Random(str(extra))
    accepted = 0
    for name, content in ANY_ORDER.items():
        if name not in RIGS and "baseline" not in str(content):
            content = content | {"baseline": 0.1}
        variants = [shuffled(content | extra, rng) for _ in range(2 if extra else 8)]
        results = {}
        for variant in (content, *variants):
            text = rng.choice([json.dumps, as_yaml])(variant)
            with suppress(ValueError):
                results[read(write(text))] = text
                accepted += variant is not content
        assert len(results) < 2, f"{name}: {results}"
    assert accepted > len(ANY_ORDER)  # refusing everything does not pass
