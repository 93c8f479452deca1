"""stereo/agreement.py: labels that do not fit their images are found, and right ones pass."""

import re
from unittest import mock

import cv2
import numpy as np
import pytest
import skimage.data
from remember import remembered
from runs import call
from stereo_pairs import open_set, put_middlebury, rendered

from stereo import agreement, augment, readers
from stereo.nets.matches import alike, find_points
from stereo.readers import list_pairs, read_truth
from stereo.tools import data as tools


@pytest.fixture(autouse=True, scope="module")
def compare_once():
    """Finding the points of the same few pairs again and again would take a third of the time."""
    with mock.patch("stereo.agreement.find_points", remembered(find_points)):
        yield


def turn(image, degrees):
    height, width = image.shape[:2]
    matrix = cv2.getRotationMatrix2D((width / 2, height / 2), degrees, 1)
    return cv2.warpAffine(image, matrix, (width, height), borderMode=cv2.BORDER_REFLECT)


def bend(image):
    """As a wide lens shows it: the corners stay, the middle is larger."""
    height, width = image.shape[:2]
    v, u = np.indices((height, width), np.float32)
    x, y = u - width / 2, v - height / 2
    scale = (1 + 0.6 * (x**2 + y**2) / (width**2 + height**2)) / 1.15
    places = np.float32(x * scale + width / 2), np.float32(y * scale + height / 2)
    return cv2.remap(image, *places, cv2.INTER_LINEAR)


@pytest.fixture(scope="module")
def deep():
    """Middlebury's motorcycle at 500 x 741, whose disparities span 50 pixels."""
    left, right, truth = skimage.data.stereo_motorcycle()
    return left, right, np.float32(np.nan_to_num(truth, posinf=0))


# {mistake: (what the check has to say, the left and right image and the disparities, made wrong)}
MISTAKES = {
    "swapped": ("swapped", lambda a, b, d: (b, a, d)),
    "all mirrored": ("swapped", lambda *all: [it[:, ::-1] for it in all]),
    "right view": ("misaligned", lambda a, b, d: (a, b, augment.right_view_disparity(d))),
    "upside down": ("any codec", lambda a, b, d: (a, b, d[::-1])),
    "mirrored": ("misaligned", lambda a, b, d: (a, b, d[:, ::-1])),
    "shifted": ("misaligned", lambda a, b, d: (a, b, np.roll(d, 30, 1))),
    "turned": ("not rectified", lambda a, b, d: (a, turn(b, 1.5), d)),
    "lens": ("lens distortion", lambda a, b, d: (bend(a), bend(b), d)),
    "one mirrored": ("images is mirrored", lambda a, b, d: (a, b[:, ::-1], d)),
    "other scene": ("same scene", lambda a, b, d: (a, cv2.resize(OTHER, d.shape[::-1]), d)),
}


OTHER = skimage.data.astronaut()
# These stop a training. With the others half of the points still agree, or no codec fits.
PROVEN = ("swapped", "all mirrored")


@pytest.mark.parametrize("mistake", MISTAKES)
def test_each_mistake_in_a_pair_is_named(deep, tmp_path, mistake):
    what, change = MISTAKES[mistake]
    left, right, d = change(*deep)
    put_middlebury(tmp_path, left, right, np.where(d > 0, d, np.inf))
    assert call(tools.main, "check", tmp_path, "--out", tmp_path / "sheet.png") == 1
    source = open_set(tmp_path)[0]
    if mistake in PROVEN:
        with pytest.raises(ValueError, match=rf"disp0.pfm: .*{what}.*--data.check false"):
            source.check()
    else:
        assert re.search(rf"WARNING: .*disp0.pfm: .*{what}", source.check())


def test_real_labels_pass_also_with_the_faults_of_a_sensor(deep):
    left, right, truth = deep
    rng = np.random.default_rng(0)
    pane = truth.copy()
    pane[100:400, 150:600] = truth.max()
    noisy = truth * rng.normal(1, 0.04, truth.shape)
    sparse = truth * (rng.random(truth.shape) < 0.05)
    for values in (truth, pane, noisy, sparse, np.floor(truth), (truth - 0.9).clip(0)):
        assert not agreement.check(left, right, np.float32(values), "value").fault


def test_features_match_as_in_opencv():
    rng = np.random.default_rng(0)
    left = rng.integers(0, 90, (300, 128)).astype(np.float32)
    right = np.rint(left + rng.normal(0, 1, left.shape) * rng.uniform(0, 60, (300, 1)))
    right = right[::-1].astype(np.float32)
    found = cv2.BFMatcher().knnMatch(left, right, k=2)
    sure = [[a.queryIdx, a.trainIdx] for a, b in found if a.distance < 0.7 * b.distance]
    assert 50 < len(sure) < 250 and alike(left, right).tolist() == sure


@pytest.mark.expensive
@pytest.mark.parametrize("stored", [1, 4])
def test_the_check_judges_what_read_truth_returns(stored, tmp_path, monkeypatch):
    """A user's own `read_truth` divides by 4, which is right for one of the two files."""
    left, right, truth, _ = rendered((160, 240))
    tools.write_pair(tmp_path, "0", [left, right], [stored * truth])
    monkeypatch.setattr(readers, "read_truth", lambda pair: read_truth(pair) / 4)
    (finding,) = readers.examine_pairs(list_pairs(tmp_path), [0])
    if stored == 4:
        assert finding.fit > 0.9 and not finding.fault
    else:
        assert finding.fit < 0.1 and "not in pixels" in finding.fault and not finding.setting
