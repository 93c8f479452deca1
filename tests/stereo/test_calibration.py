"""stereo/calibration.py: the calibration files of the usual cameras and programs."""

import json
from unittest import mock

import pytest

from common.files import cameras as parser
from stereo import calibration
from stereo.calibration import read_camera

K = "285.5 0 159.5 0 285.5 119.5 0 0 1"


MIDDLEBURY = (
    "cam0=[285.5 0 159.5; 0 285.5 119.5; 0 0 1]\ncam1=[285.5 0 162.5; 0 285.5 119.5; 0 0 1]\n"
    "baseline=63\n"
)
P2 = "285.5 0 159.5 0 0 285.5 119.5 0 0 0 1 0"
P3 = "285.5 0 159.5 -17.9865 0 285.5 119.5 0 0 0 1 0"
RAW = "300, 0, 170, 0, 299, 125, 0, 0, 1"


def listed(numbers):
    """As ROS 2 prints an array."""
    return "".join(f"- {number}\n" for number in numbers.replace(",", "").split())


def opencv(name, numbers):
    """As cv2.FileStorage writes a matrix."""
    return f"{name}: !!opencv-matrix\n   rows: 3\n   cols: 3\n   dt: d\n   data: [ {numbers} ]\n"


CALIBRATIONS = {
    "numbers": f"{K}\n0.063\n",
    "byte-order mark, Windows": f"\ufeff{K}\r\n0.063\r\n",
    "commas": f"{K.replace(' ', ', ')}\n0.063\n",
    "printed by numpy": "[[285.5   0.  159.5]\n [  0.  285.5 119.5]\n [  0.    0.    1. ]]\n0.063",
    "four numbers": "285.5 285.5 159.5 119.5 0.063",
    "named": f"K: {K}\nbaseline: 0.063",
    "middlebury": f"{MIDDLEBURY}doffs=0\nwidth=320\nheight=240\n",
    "middlebury with spaces": f"# mine\n{MIDDLEBURY}doffs=0\n".replace("=", " = "),
    "kitti": f"P0: {P2}\nP1: {P2}\nP2: {P2}\nP3: {P3}\n",
    "kitti 2015": f"S_rect_02: 320 240\nP_rect_02: {P2}\nP_rect_03: {P3}\n",
    "json": '{"fx": 285.5, "fy": 285.5, "cx": 159.5, "cy": 119.5, "baseline": 0.063}',
    "json, a matrix and words": (
        '{"model": "plumb bob", "camera_matrix": {"rows": 3, "cols": 3, "data": ['
        f'{K.replace(" ", ", ")}]}}, "rectified": true, "baseline_m": "0.063"}}'
    ),
    "twice the size": "cam0=[571 0 319.5;0 571 239.5;0 0 1]\nbaseline=63\nwidth=640\nheight=480\n",
    "a title": f"Calibration of rig 3\n\n{K}\n0.063",
    "names in one line": "fx: 285.5, fy: 285.5, cx: 159.5, cy: 119.5, baseline: 0.063",
    "column by column": "285.5 0 0 0 285.5 0 159.5 119.5 1 0.063",
    "decimal commas": "285,5;0;159,5\n0;285,5;119,5\n0;0;1\n0,063\n",
    "a German table": "fx;fy;cx;cy;baseline\n285,5;285,5;159,5;119,5;0,063\n",
    "no sign between": "fx 285.5\nfy 285.5\ncx 159.5\ncy 119.5\nbaseline 0.063\n",
    "names with units": "fx (px): 285,5\ncx (px): 159,5\ncy (px): 119,5\nBaseline (m): 0,063\n",
    "orb-slam": (
        '%YAML:1.0\nCamera.type: "PinHole"\nCamera.fx: 285.5\nCamera.fy: 285.5\nCamera.cx: 159.5\n'
        "Camera.cy: 119.5\nCamera.width: 320\nCamera.height: 240\nCamera.bf: 17.9865\nThDepth: 35\n"
    ),
    # K and D are of the images before they were rectified
    "ros": (
        f"height: 240\nwidth: 320\nD: [-0.28, 0.09]\nK: [{RAW}]\nP: [{P3.replace(' ', ', ')}]\n"
        "roi:\n  height: 0\n  width: 0\n"
    ),
    "ros 2": "height: 240\nwidth: 320\nk:\n" + listed(RAW) + "p:\n" + listed(P3),
    "ros, both cameras": f"K: [{RAW}]\nP: [{P2}]\n---\nK: [{RAW}]\nP: [{P3}]\n",
    "ros, json": f'{{"K": [{RAW}], "P": [{P3.replace(" ", ", ")}]}}',
    "ros, calibrated": (
        f"image_width: 320\nimage_height: 240\ncamera_matrix:\n  rows: 3\n  cols: 3\n"
        f"  data: [{RAW}]\nprojection_matrix:\n  rows: 3\n  cols: 4\n  data: [{P3}]\n"
    ),
    "opencv": "%YAML:1.0\n---\n" + opencv("M1", RAW) + opencv("P1", P2) + opencv("P2", P3),
    "realsense": (
        'Intrinsic of "Color" / 640x480 / {RGB8}\n  Width: 640\n  Height: 480\n  PPX: 321\n'
        "  PPY: 241\n  Fx: 600\n  Fy: 600\n  FOV (deg): 56 x 44\n"
        'Intrinsic of "Infrared 1" / 320x240 / {Y8}\n  Width: 320\n  Height: 240\n  PPX: 159.5\n'
        "  PPY: 119.5\n  Fx: 285.5\n  Fy: 285.5\nbaseline: 0.063\n"
    ),
}


@pytest.mark.parametrize("form", CALIBRATIONS)
def test_every_form_of_calibration_gives_the_same_camera(form, tmp_path):
    path = tmp_path / "calib.txt"
    path.write_text(CALIBRATIONS[form], encoding="utf-8")
    told = []
    camera = read_camera(path, size=(320, 240), say=told.append)
    want = {"fx": 285.5, "fy": 285.5, "cx": 159.5, "cy": 119.5, "doffs": 0, "baseline": 0.063}
    assert camera == pytest.approx(want) and told == []


ZED = """[LEFT_CAM_2K] fx=1400 fy=1400 cx=1103.5 cy=620.5
    [RIGHT_CAM_2K] fx=1401 fy=1401 cx=1100 cy=621
    [LEFT_CAM_HD] fx=700 fy=700 cx=639.5 cy=359.5
    [STEREO] Baseline=119.9 CV_2K=0.01"""


def test_the_camera_of_the_images_size_is_taken(tmp_path):
    path = tmp_path / "SN1.conf"
    path.write_text("\n".join(ZED.split()))  # it has a line for each word
    told = []
    camera = read_camera(path, size=(1280, 720), say=told.append)
    assert (camera["fx"], camera["baseline"]) == (700, pytest.approx(0.1199)) and not told
    assert read_camera(path, size=(2208, 1242))["fx"] == 1400
    assert read_camera(path, size=(640, 360), made_for=(1280, 720))["fx"] == 350
    with pytest.raises(ValueError, match=r"2208x1242, 1280x720.*--intrinsics_size"):
        read_camera(path, size=(640, 360))
    path.write_text("[A]\nwidth=320\nheight=240\nfx=285\n[B]\nwidth=320\nheight=240\nfx=300\n")
    with pytest.raises(ValueError, match=r"'A', 'B'.*--camera"):
        read_camera(path, size=(320, 240), baseline=0.1)
    assert read_camera(path, size=(320, 240), baseline=0.1, camera="B")["fx"] == 300


def test_a_principal_point_that_was_never_set_is_the_middle(tmp_path):
    told = []
    (tmp_path / "K.txt").write_text("285.5 0 0 0 285.5 0 0 0 1 0.063")
    camera = read_camera(tmp_path / "K.txt", size=(320, 240), say=told.append)
    assert "cx" not in camera and "cx and cy" in told[0]
    (tmp_path / "K.txt").write_text('{"0001": {"fx": 754.6, "baseline": 0.063, "unit": "metres"}}')
    camera = read_camera(tmp_path / "K.txt", "0001")
    assert camera == {"fx": 754.6, "fy": 754.6, "baseline": 0.063, "doffs": 0.0}


# fx 300, fy 310, cx 150 and cy 125. The right view's cx is 153, and it is 0.05 m away
LEFT_P, RIGHT_P = "300 0 150 0 0 310 125 0 0 0 1 0", "300 0 153 -15 0 310 125 0 0 0 1 0"
LENS = '"fx": 300, "fy": 310, "cx": 150, "cy": 125'


UNEVEN = {
    "middlebury": "cam0=[300 0 150;0 310 125;0 0 1]\ncam1=[300 0 153;0 310 125;0 0 1]\nbaseline=50",
    # The colour cameras are both offset from the first grey one
    "kitti": f"P0: {P2}\nP1: {P3}\nP2: 300 0 150 6 0 310 125 0 0 0 1 0\n"
    "P3: 300 0 153 -9 0 310 125 0 0 0 1 0",
    "kitti 2015": f"P_rect_00: {P2}\nP_rect_01: {P3}\nP_rect_02: {LEFT_P}\nP_rect_03: {RIGHT_P}",
    "kitti, grey": f"P0: {LEFT_P}\nP1: {RIGHT_P}",
    "opencv": opencv("P1", LEFT_P) + opencv("P2", RIGHT_P),
    "ros": f"left:\n  projection: [{LEFT_P}]\nright:\n  projection: [{RIGHT_P}]",
    "nine numbers": "K: 300 0 150 0 310 125 0 0 1 0.05\ndoffs: 3",
    "four numbers": "K: 300 310 150 125 0.05\ndoffs: 3",
    "by pair": f'{{"b": {{"fx": 9}}, "a": {{{LENS}, "baseline": 0.05, "doffs": 3}}}}',
    "bf": f'{{{LENS}, "bf": 15, "doffs": 3}}',
    "bf and doffs outside": f'{{"doffs": 3, "bf": 15, "left": {{{LENS}}}}}',
}


@pytest.mark.parametrize("form", UNEVEN)
def test_each_number_of_a_calibration_has_its_place_and_its_scale(form, tmp_path):
    path = tmp_path / "calib.txt"
    path.write_text(UNEVEN[form])
    camera = read_camera(path, "a", size=(640, 720), made_for=(320, 240))
    want = {"fx": 600, "fy": 930, "cx": 300.5, "cy": 376, "doffs": 6, "baseline": 0.05}
    assert camera == pytest.approx(want)


@pytest.mark.parametrize(
    "text, message",
    [
        (K, "--baseline"),
        (f"{K} 63", "63 m.*--baseline 0.063"),
        (f"{K} 0.000063", "6.3e-05 m.*--baseline 0.063"),
        ("285.5 0 638 0 285.5 478 0 0 1 0.063", "--intrinsics_size"),
        ("285.5 90 159.5 0 285.5 119.5 0 0 1 0.063", "K must be fx 0 cx"),
        ("0 " * 9 + "1", "fx is 0"),
        *[(it, "not a calibration") for it in ("1 2 3", "{}", "cam0=[]", "[1]")],
    ],
)
def test_calibrations_that_cannot_be_true_are_refused(text, message, tmp_path):
    (tmp_path / "K.txt").write_text(text)
    with pytest.raises(ValueError, match=f"K.txt: .*{message}"):
        read_camera(tmp_path / "K.txt", size=(320, 240))


def test_an_unusual_baseline_or_size_needs_its_option(tmp_path):
    path = tmp_path / "K.txt"
    told = []
    path.write_text(f"{K} 3.5")
    read_camera(path, size=(320, 240), say=told.append)
    assert len(told) == 1 and "--baseline 3.5" in told[0]
    assert read_camera(path, size=(320, 240), baseline=3.5, say=told.append)["baseline"] == 3.5
    path.write_text(f"{K} 0.063")
    for size in ((640, 480), (400, 300), (256, 192)):
        with pytest.raises(ValueError, match=r"K\.txt: .*--intrinsics_size 32\d 24\d"):
            read_camera(path, size=size)
    camera = read_camera(path, size=(640, 480), made_for=(320, 240), say=told.append)
    assert camera["fx"] == 571 and camera["cx"] == 319.5 and len(told) == 1


def test_a_baseline_in_centimetres_is_offered_as_such(tmp_path):
    path = tmp_path / "K.txt"
    told = []
    path.write_text(f"{K} 7.5")
    read_camera(path, say=told.append)
    assert "--baseline 0.075 " in told[0]
    for text in (f"{K} 12", "P: [100, 0, 160, 1200, 0, 100, 120, 0, 0, 0, 1, 0]"):
        path.write_text(text)
        with pytest.raises(ValueError, match=r"--baseline 0\.012 .*--baseline 0\.12 "):
            read_camera(path)


def test_a_calibration_of_another_shape_needs_a_typed_size(tmp_path):
    path = tmp_path / "calib.txt"
    path.write_text(CALIBRATIONS["middlebury"])
    assert read_camera(path, size=(641, 480))["fy"] == 571
    with pytest.raises(ValueError, match=r"calib\.txt: .*--intrinsics_size 320 240"):
        read_camera(path, size=(320, 180))
    assert read_camera(path, size=(320, 180), made_for=(320, 180))["fy"] == 285.5


def spy(monkeypatch, owner, name: str) -> mock.Mock:
    watched = mock.Mock(wraps=getattr(owner, name))
    monkeypatch.setattr(owner, name, watched)
    return watched


def write_entries(path, count: int) -> None:
    entries = {f"pair{n}": {"fx": 100 + n, "baseline": 0.1} for n in range(count)}
    path.write_text(json.dumps(entries))


def test_a_calibration_with_an_entry_for_each_pair_is_parsed_once(tmp_path, monkeypatch):
    write_entries(tmp_path / "calib.json", 100)
    parses = spy(monkeypatch, parser, "_cameras_of")
    for n in range(100):
        assert read_camera(tmp_path / "calib.json", f"pair{n}")["fx"] == 100 + n
    assert parses.call_count <= 2  # once more when the file is no longer new


def test_a_calibration_for_other_pairs_is_searched_once(tmp_path, monkeypatch):
    write_entries(tmp_path / "calib.json", 5)
    choices = spy(monkeypatch, calibration, "_left_cameras")
    for n in range(20):
        with pytest.raises(ValueError, match=r"calib\.json: 5 cameras match"):
            read_camera(tmp_path / "calib.json", f"other{n}")
    assert choices.call_count <= 2


def test_the_size_of_a_calibration_may_be_a_list(tmp_path):
    """As --intrinsics_size gives it."""
    rig = {f"mode{w}": {"fx": w, "baseline": 0.1, "width": w, "height": 50} for w in (100, 200)}
    (tmp_path / "calib.json").write_text(json.dumps(rig))
    assert read_camera(tmp_path / "calib.json", made_for=[200, 50])["fx"] == 200
