"""agreement.py and tools/check.py: what the data check finds."""

import shutil

import numpy as np
import pytest
from mvdiff_spheres import RES, SIZE, make
from mvdiff_spheres import home as home
from mvdiff_spheres import spheres as spheres
from PIL import Image
from runs import call

import synth.mvdiff
from mvdiff import agreement
from mvdiff.nets.camera import VIEWS, normal_rotations
from mvdiff.readers import list_objects
from mvdiff.tools import data as tools
from mvdiff.tools.check import check


def in_front_axes(normals: np.ndarray) -> np.ndarray:
    return np.einsum("vij,vhwj->vhwi", normal_rotations("front"), normals)


# {the mistake: the stored normals, (V, H, W, 3) in [-1, 1], that are so}
WRONG = {
    "x points to the left": lambda normals: normals * (-1, 1, 1),
    "y points down": lambda normals: normals * (1, -1, 1),
    "z points away": lambda normals: normals * (1, 1, -1),
    "y points down and z points away": lambda normals: normals * (1, -1, -1),
    "red and blue": lambda normals: normals[..., ::-1],
    "coordinates of the front view": in_front_axes,
    # and the front camera at its right
    "coordinates of a scene with z up": lambda normals: in_front_axes(normals)[..., [2, 0, 1]],
    "saved with a colour profile": lambda normals: 2 * ((normals + 1) / 2) ** (1 / 2.2) - 1,
    "from sRGB to linear": lambda normals: 2 * ((normals + 1) / 2) ** 2.2 - 1,
    "absolute values": lambda normals: 2 * np.abs(normals) - 1,
    "values below 0 were clipped": lambda normals: 2 * normals.clip(0) - 1,
    "half as long": lambda normals: normals / 2,
}


@pytest.mark.parametrize("what", WRONG)
def test_normals_in_other_axes_are_detected(spheres, what):
    views = make(spheres, resolution=SIZE).load("aaa0", np.random.default_rng(0))["rgba"][0]
    judge = lambda: agreement.judge(agreement.measure({"normal": views}, VIEWS), VIEWS, 1).fault
    assert judge() == ""
    normals = WRONG[what](views[..., :3] / 127.5 - 1)
    views[..., :3] = np.uint8((normals + 1) * 127.5)
    assert ("unit length" if what in list(WRONG)[7:] else "camera frame") in judge()


@pytest.fixture(scope="module")
def chair():
    """Colours and normals (V, R, R, 4) of an object that looks different from each side."""
    seen = synth.mvdiff.views(3, 0, 64, chair=True).values()
    normals = [np.dstack([np.uint8((v["normals"] + 1) * 127.5), v["rgba"][..., 3]]) for v in seen]
    return np.stack([v["rgba"] for v in seen]), np.stack(normals)


NEXT, BACK = [1, 2, 3, 4, 5, 0], [0, 5, 4, 3, 2, 1]
PICTURES = {
    "": lambda color, normal: (color, normal),
    "the views circle the wrong way": lambda color, normal: (color[BACK], normal[BACK]),
    "every view is the next one": lambda color, normal: (color[NEXT], normal[NEXT]),
    "they belong to another view": lambda color, normal: (color, normal[NEXT]),
    "the normals are mirrored": lambda color, normal: (color, normal[:, :, ::-1]),
    "they are misaligned": lambda color, normal: (color, np.roll(normal, 5, 2)),
    "the images are upside down": lambda color, normal: (color[:, ::-1], normal[:, ::-1]),
    "the images are mirrored": lambda color, normal: (color[:, :, ::-1], normal[:, :, ::-1]),
    "the masks are inverted": lambda color, normal: (color ^ np.uint8([0, 0, 0, 255]), normal),
    "do not show one object": lambda color, normal: (  # flat normals
        color,
        np.where(color[..., 3:] > 0, np.uint8([128, 128, 255, 255]), normal),
    ),
}


@pytest.mark.parametrize("what", PICTURES)
def test_views_that_do_not_belong_together_are_detected(chair, what):
    color, normal = PICTURES[what](*chair)
    figures = agreement.measure({"color": color, "normal": normal}, VIEWS)
    fault = agreement.judge(figures, VIEWS, 8).fault
    assert bool(what) == bool(fault)


@pytest.mark.expensive
def test_a_set_with_wrong_normals_is_refused(home, tmp_path):
    line = make(home, resolution=48).check()
    assert "5 objects" in line and "0.80" in line and "WARNING" not in line
    assert "WARNING: renderings of 48 pixels are" in make(home, resolution=64).check()
    for file in home.glob("*/*/normals_*.png"):
        Image.fromarray(np.asarray(Image.open(file))[..., ::-1]).save(file)
    with pytest.raises(ValueError, match=r"renders, object aaa0: the normals"):
        make(home).check()
    assert len(check(make(home), tmp_path / "sheet.png")) == 5


@pytest.mark.expensive
def test_colours_alone_need_no_normals(spheres, tmp_path):
    colours = shutil.ignore_patterns("normals*")
    home = shutil.copytree(spheres, tmp_path / "renders", ignore=colours)
    words = ("check", home, "--out", tmp_path / "sheet.png", "--resolution", RES)
    assert call(tools.main, *words, "--pred_type", "joint") == 1
    assert call(tools.main, *words) == 0


@pytest.mark.expensive
def test_check_draws_and_names(home, tmp_path):
    (home / "aaa" / "aaa0" / "rgb_000_left.png").write_bytes(b"no picture")
    bad = check(make(home, background="white"), tmp_path / "sheet.png")
    assert len(bad) == 1 and "rgb_000_left.png" in bad[0]
    sheet = np.asarray(Image.open(tmp_path / "sheet.png"))
    # A legend of two lines; four objects: a name, normals and colours; the input and six views
    assert sheet.shape == (2 * 22 + 4 * (12 + 22 + 2 * (22 + 192)), 7 * (192 + 4) - 4, 3)
    assert len(tools.prepare(make(home), tmp_path / "prepared")) == 1
    assert list(list_objects(tmp_path / "prepared")) == ["bbb1", "ccc2", "ddd3", "eee4"]
