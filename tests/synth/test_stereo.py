"""`python -m synth stereo`: disparities that fit both views, and its files."""

import json

import cv2
import numpy as np
import pytest
from sources import files_in
from synth_runs import synth

from common.images import read_image
from synth import stereo


@pytest.fixture(scope="module")
def pairs():
    """A room and an open scene."""
    return [stereo.pair(0, i, (96, 128)) for i in (0, 1)]


def bilinear(image, x, y):
    image, x, y = (a.astype(np.float32) for a in (image, x, y))
    return cv2.remap(image, x, y, cv2.INTER_LINEAR, borderMode=cv2.BORDER_REPLICATE)


def test_disparity_warps_one_view_onto_the_other(pairs):
    for p in pairs:
        rows, columns = np.mgrid[:96, :128]
        for one, other, sign in (("left", "right", -1), ("right", "left", 1)):
            d, seen, image = p[f"disparity_{one}"], p[f"seen_{one}"], p[one]["rgb"].astype(float)
            assert seen.mean() > 0.25 and (d >= 0).all() and ((d > 0) == (p[one]["ids"] > 0)).all()
            warped = bilinear(p[other]["rgb"], columns + sign * d, rows)
            wrong = bilinear(p[other]["rgb"], columns - sign * d, rows)
            error, flipped, hidden = (np.abs(w - image).mean(-1) for w in (warped, wrong, warped))
            hidden = hidden[~seen & (d > 0)]
            assert np.median(error[seen]) < min(6, 0.4 * np.median(flipped[seen]))
            # The masks hide what does not match
            assert np.median(hidden) > 1.5 * np.median(error[seen])
            for shift in (-1, 1):  # one row off is worse: rectified
                off = np.abs(bilinear(p[other]["rgb"], columns + sign * d, rows + shift) - image)
                assert error[seen].mean() < off[seen].mean()


def test_left_and_right_disparity_agree_where_both_see(pairs):
    for p in pairs:
        rows, columns = np.mgrid[:96, :128]
        d, seen = p["disparity_left"], p["seen_left"]
        other = p["disparity_right"][rows, np.rint(columns - d).astype(int).clip(0, 127)]
        close = np.abs(other - d)[seen] < 0.5
        assert close.mean() > 0.9
        assert np.median(np.abs(other - d)[~seen & (d > 0)]) > 0.5 or (~seen).sum() < 50
        depth = p["left"]["depth"][d > 0]
        np.testing.assert_allclose(p["fx"] * p["baseline"] / d[d > 0], depth, rtol=1e-5)


@pytest.mark.expensive
def test_stereo_layout(tmp_path):
    synth(
        "stereo", tmp_path / "s", "--scenes", 2, "--val_scenes", 1, "--size", "32x64", "--seed", 5
    )
    root = tmp_path / "s" / "train"
    for side in ("left", "right"):
        for kind in ("rgb", "disparity", "occlusion"):
            assert sorted(f.stem for f in (root / side / kind).iterdir()) == ["0000", "0001"]
    truth = stereo.pair(5, 1, (32, 64))
    for side in ("left", "right"):
        code = cv2.imread(str(root / side / "disparity" / "0001.png"))[..., ::-1].astype(np.float64)
        decoded = (code[..., 0] * 65025 + code[..., 1] * 255 + code[..., 2]) / 1000
        assert np.abs(decoded - truth[f"disparity_{side}"]).max() <= 0.0005 + 1e-6
        picture = read_image(root / side / "rgb" / "0001.jpg").astype(float)
        assert np.abs(picture - truth[side]["rgb"]).mean() < 5
        mask = cv2.imread(str(root / side / "occlusion" / "0001.png"), -1)
        assert ((mask > 0) == (~truth[f"seen_{side}"] & (truth[side]["ids"] > 0))).all()
    note = json.loads((root / "calib.json").read_text())["0001"]
    assert note == {"fx": truth["fx"], "baseline": truth["baseline"]}
    assert (tmp_path / "s" / "val" / "left" / "rgb" / "0000.jpg").exists()
    before = files_in(tmp_path / "s")
    (root / ".calib" / "0000.json").unlink()  # as if killed before the pair was whole
    synth(
        "stereo", tmp_path / "s", "--scenes", 2, "--val_scenes", 1, "--size", "32x64", "--seed", 5
    )
    assert files_in(tmp_path / "s") == before
