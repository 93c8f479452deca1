"""Calibrations and tables are read by their names, in any order, or are refused with the cause."""

import json
import random
from contextlib import suppress
from itertools import count

import numpy as np
import pytest
import yaml
from PIL import Image

from common.files import cameras
from common.files.tables import read_table
from pi3.inference.inputs import read_conditions
from pi3.tools.captures import TRAJECTORY
from stereo import calibration

SIZE = {"width": 640, "height": 480}
PINHOLE = [500, 501, 320, 240]
CAMERA = dict(zip(("fx", "fy", "cx", "cy"), PINHOLE, strict=True))
RIG = CAMERA | {"baseline": 0.1}
EXPECTED = RIG | {"doffs": 0}
K = [500, 0, 320, 0, 501, 240, 0, 0, 1]
RAW = {"K": [585, 0, 310, 0, 586, 250, 0, 0, 1]}
LENS = [-0.2, 0.05, 0.001, 0.002, 0.01]
RADIAL, TANGENTIAL = [-0.2, 0.05, 0.01], [0.001, 0.002]


def projection(baseline=0, fx=500, cx=320):
    return [fx, 0, cx, -fx * baseline, 0, 501, 240, 0, 0, 0, 1, 0]


def dotted(prefix, fields):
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
    return cameras.read_camera(path).K[[0, 1, 0, 1], [0, 1, 2, 2]].tolist()


def stereo_pinhole(path):
    return list(map(read_stereo(path, baseline=0.1).get, CAMERA))


both_readers = pytest.mark.parametrize("read", [common_pinhole, stereo_pinhole])
ORB_SLAM = dotted("Camera1", CAMERA) | dotted("Camera2", CAMERA | {"cx": 333})
ORB_SLAM |= dotted("Camera", SIZE)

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


def test_one_focal_length_serves_both_axes(write):
    path = write(as_lines(named("f cx cy doffs baseline", [500, 320, 240, 31, 0.1])))
    assert read_stereo(path) == EXPECTED | {"fy": 500, "doffs": 31}


@both_readers
def test_unknown_names_are_refused_in_a_plausible_order_too(read, write):
    with pytest.raises(ValueError, match="alpha"):
        read(write(named("alpha beta mid_u mid_v")))


@both_readers
def test_unknown_names_in_another_order_get_the_accepted_ones(read, write):
    with pytest.raises(ValueError, match=r"mid_u.*fx, fy, cx and cy"):
        read(write(named("mid_u mid_v alpha beta", [320, 240, 500, 501])))


@both_readers
@pytest.mark.parametrize("form", [json.dumps, as_yaml, as_lines])
@pytest.mark.parametrize("value", ["N/A", np.inf])
def test_a_focal_length_that_is_no_number_is_named(read, form, value, write):
    with pytest.raises(ValueError, match="fx is"):
        read(write(form(RIG | {"fx": value})))


@both_readers
def test_the_right_camera_does_not_replace_an_unset_left_one(read, write):
    with pytest.raises(ValueError, match="fx is"):
        read(write({"left": CAMERA | {"fx": "N/A"}, "right": CAMERA}))


@both_readers
def test_a_normalised_camera_is_refused(read, write):
    with pytest.raises(ValueError, match="in pixel"):
        read(write("0.58 0 0.5\n0 1.92 0.5\n0 0 1\n"))


LENSES = {
    "two lists": CAMERA | {"radial_distortion": RADIAL, "tangential_distortion": TANGENTIAL},
    "nested lists": CAMERA | {"distortion": {"radial": RADIAL, "tangential": TANGENTIAL}},
    "kc": CAMERA | {"kc": LENS},
    "two words": as_lines(CAMERA | {"Distortion coefficients": LENS}),
    "Kalibr's names": named("fu fv cu cv k1 k2 r1 r2 k3", PINHOLE + LENS),
    "ost.txt": "[image]\nwidth\n640\nheight\n480\n[narrow_stereo]\n"
    "camera matrix\n500 0 320\n0 501 240\n0 0 1\ndistortion\n-0.2 0.05 0.001 0.002 0.01\n"
    "rectification\n1 0 0\n0 1 0\n0 0 1\nprojection\n450 0 320 0\n0 450 240 0\n0 0 1 0\n",
}


@cases(LENSES)
def test_distortion_is_returned_in_the_order_of_opencv(content, write):
    camera = cameras.read_camera(write(content))
    assert camera.K.ravel().tolist() == K
    assert np.trim_zeros(camera.distortion, "b").tolist() == LENS


def test_the_unit_of_depth_may_have_a_prefix(write):
    assert cameras.read_camera(write(CAMERA | {"depth.depth_scale": 5000})).depth_scale == 5000


# ------------------------------------------------------------------------------ sizes

FOREIGN_SIZES = {
    "board in squares": {"camera": RIG, "chessboard": {"width": 8, "height": 6}},
    "board in millimetres": {"camera": RIG, "chessboard": {"width": 600, "height": 450}},
    "board_width": RIG | {"board_width": 8, "board_height": 6},
    "larger stream": {"left": RIG, "color": {"width": 1280, "height": 960}},
    "similar stream": {"left": RIG, "color": {"width": 672, "height": 512}},
    "depth sensor": dotted("Camera", RIG)
    | dotted("Depth", named("fx fy cx cy width height", [250, 250, 160, 120, 320, 240])),
}


@cases(FOREIGN_SIZES)
def test_the_size_of_something_else_is_not_the_images(content, write):
    assert cameras.read_camera(write(content)).size is None
    options = {"camera": "Camera"} if "Depth.fx" in content else {}
    assert read_stereo(write(content), **options) == pytest.approx(EXPECTED)


@cases({"VINS": SIZE | {"projection_parameters": RIG}, "ORB-SLAM3": CAMERAS["ORB-SLAM3"]})
def test_an_enclosing_size_scales_the_camera(content, write):
    path = write(as_yaml(content))
    assert cameras.read_camera(path).size == (640, 480)
    assert read_stereo(path, size=(512, 384))["fx"] == pytest.approx(400)


@pytest.mark.parametrize("section", ["image", "video", "capture", "sensor"])
def test_an_off_centre_camera_keeps_its_size(section, write):
    path = write({section: SIZE, "intrinsics": CAMERA | {"cx": 360}})
    assert cameras.read_camera(path).size == (640, 480)


# ------------------------------------------------------------------------------ stereo rigs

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


@cases(RIGS | {"side by side": RIG | {"resolution": "1280 x 480"}})
def test_stereo_joins_the_sections_of_one_rig(content, write):
    assert read_stereo(write(content)) == pytest.approx(EXPECTED)


def test_a_baseline_of_unknown_name_may_follow_the_camera(write):
    assert read_stereo(write(named("fu fv cu cv") | {"stereo_baseline": 0.1})) == EXPECTED


def test_a_named_rig_has_its_own_baseline(write):
    assert read_stereo(write(TWO_RIGS), camera="rear") == EXPECTED
    assert read_stereo(write(TWO_RIGS), camera="front")["baseline"] == 0.25


def test_a_tie_names_both_rigs_and_the_option(write):
    with pytest.raises(ValueError, match=r"(?=.*'front)(?=.*'rear).*--camera"):
        read_stereo(write(TWO_RIGS))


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


@pytest.mark.parametrize("form", [json.dumps, as_yaml, as_lines])
@pytest.mark.parametrize("value", ["1.8 cm", "6 cm"])
def test_centimetres_are_not_taken_for_metres(form, value, write):
    with pytest.raises(ValueError, match="in metres"):
        read_stereo(write(form(CAMERA | {"baseline": value})))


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
    camera = cameras.read_camera(path)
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


# ------------------------------------------------------------------------------ tables

POINTS = ("frame", "x", "y")


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("# frame, y (px), x (px)\n0, 2, 1", POINTS),
        ("# per frame: x and y\n0 1 2", POINTS),
        ("# time (s) x y z qw qx qy qz\n0 1 2 3 7 4 5 6", TRAJECTORY),
        ("# ts (s) x y z qx qy qz qw\n0 1 2 3 4 5 6 7", TRAJECTORY),
        ("# time (s) x y z rx ry rz rw\n0 1 2 3 4 5 6 7", TRAJECTORY),
    ],
)
def test_a_comment_above_a_table(text, names, write):
    assert read_table(write(text), len(names), names).tolist() == [list(range(len(names)))]


def test_a_header_in_another_order_that_does_not_fit_is_refused(write):
    with pytest.raises(ValueError, match="frame number y x"):
        read_table(write("# frame number y x\n0 2 1\n"), 3, POINTS)


# ------------------------------------------------------------------------------ pi3's conditions


def wall_conditions(folder, is_rotated=False, **more):
    """The conditions of an upright 120 x 160 photograph of a wall at 1.5 m."""
    for part in ("color", "depth"):
        (folder / part).mkdir(parents=True)
    exif = Image.Exif()
    exif[274] = 6 if is_rotated else 1
    photo = Image.new("RGB", (160, 120) if is_rotated else (120, 160))
    photo.save(folder / "color/00.jpg", exif=exif)
    Image.fromarray(np.full((160, 120), 1500, np.uint16)).save(folder / "depth/00.png")
    camera = named("fx fy cx cy", [130, 130, 59.5, 79.5]) | more
    (folder / "camera.json").write_text(json.dumps(camera))
    return read_conditions(folder, {"00": (160, 120, 3)}, (84, 112))[0]


def test_conditions_refuse_metres_per_unit(tmp_path):
    with pytest.raises(ValueError, match="depth_scale is 1000"):
        wall_conditions(tmp_path, depth_scale=0.001)


def test_conditions_of_a_rotated_photograph_are_upright(tmp_path):
    rotated = wall_conditions(tmp_path / "rotated", is_rotated=True)
    for key, expected in wall_conditions(tmp_path / "upright").items():
        np.testing.assert_allclose(rotated[key], expected, err_msg=key)


def test_a_focal_length_in_millimetres_is_not_taken_for_pixels(write):
    content = {"focal_length": 24, "principal_point": [320, 240], "pixel_size": 0.0048}
    with pytest.raises(ValueError, match="focal_length"):
        cameras.read_camera(write(content))


def test_a_radial_list_is_joined_with_p1_and_p2(write):
    content = CAMERA | {"radial": RADIAL} | named("p1 p2", TANGENTIAL)
    assert cameras.read_camera(write(content)).distortion == pytest.approx(LENS)


@pytest.mark.parametrize("other", ["left_raw", "left_color"])
def test_the_rectified_left_camera_is_preferred(other, write):
    assert read_stereo(write({other: RAW, "left_rect": RIG})) == pytest.approx(EXPECTED)


def test_a_rectified_camera_does_not_take_the_size_of_the_raw_images(write):
    content = {"width": 752, "height": 480, "rectified": RIG}
    assert read_stereo(write(content)) == pytest.approx(EXPECTED)
