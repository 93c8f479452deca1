"""The text in check.png, and in pi3's picture of the validation samples."""

import cv2
import numpy as np
import pytest
from runs import script

from common.draw import Sheet, captioned, colorize, named
from pi3 import draw
from stereo.readers import list_pairs, shown_name


@pytest.fixture
def written(monkeypatch) -> list[str]:
    """All text that OpenCV draws."""
    texts = []
    put_text = cv2.putText

    def record(image, text, *rest):
        texts.append(text)
        return put_text(image, text, *rest)

    monkeypatch.setattr(cv2, "putText", record)
    return texts


@pytest.mark.expensive
def test_converted_pairs_are_shown_by_their_source_names(tmp_path, written):
    source, out = tmp_path / "source", tmp_path / "out"
    script("stereo/tools/data.py", "textures", source, "--pairs", 2)
    for file in list(source.glob("*/*/*.png")):
        file.rename(file.with_stem({"0000": "cellar", "0001": "garden"}[file.stem]))
    output = script("stereo/tools/data.py", "convert", source, out, "--val", 1)
    assert "Validation pair: garden\n" in output
    script("stereo/tools/data.py", "check", out, "--out", tmp_path / "check.png", "--workers", 1)
    names = {"cellar (train/000000)", "garden (val/000000)"}
    assert names | {"left image", "Disparity: small (far)"} <= set(written)

    script("stereo/tools/data.py", "pack", out, tmp_path / "packed")
    assert set(map(shown_name, list_pairs(tmp_path / "packed"))) == names
    assert list(map(shown_name, list_pairs(source))) == ["cellar", "garden"]


def test_any_name_and_caption_fits(written):
    row = captioned([("a long caption", np.zeros((8, 2, 3), np.uint8))], 16)
    assert row.shape[1] > 80 and (row[:, -3:] == 255).all()
    sample = named(50 * "folder/" + "caf\udce9", row)  # a name in Latin-1
    assert sample.shape[1] < 420
    assert written[-1].startswith("...") and written[-1].endswith("/caf?")


def test_pi3_s_validation_row_shows_errors_cameras_and_frames(written):
    poses = np.stack([np.eye(4)] * 2)
    poses[1, 0, 3] = 1
    images = np.zeros((2, 12, 16, 3), np.uint8)
    truth = {"images": images, "depth": np.ones((2, 12, 16)), "poses": poses}
    truth["depth"][0, 0] = 0
    points = np.full((2, 12, 16, 3), 3.0)
    points[1, 6:] *= 1.125

    def row(predicted: np.ndarray) -> dict[str, np.ndarray]:
        out = {"local_points": points, "camera_poses": predicted}
        return dict(zip(draw.COLUMNS, draw.held_out_row(out, truth, [7, 30]), strict=True))

    exact = row(poses)
    assert {"frame 7", "frame 30", "7", "30"} <= set(written)
    unknown, right, half = exact["error"][[0, 60, -1], 5]
    assert not unknown.any()
    np.testing.assert_array_equal([right, half], colorize(np.array([[0, 0.5]]), 0, 1)[0])

    scaled, wrong = poses.copy(), poses.copy()
    scaled[:, :3, 3] = 4 * poses[:, :3, 3] + 2
    wrong[1, 2, 3] = 1
    np.testing.assert_array_equal(row(scaled)["cameras"], exact["cameras"])
    assert (row(wrong)["cameras"] != exact["cameras"]).any()
    assert row(poses * np.nan)["cameras"].shape == exact["cameras"].shape


def test_pictures_with_other_columns_are_not_joined():
    narrow, wide = (np.zeros((8, width, 3), np.uint8) for width in (60, 100))
    with pytest.raises(ValueError, match="columns"):
        Sheet(draw.COLUMNS).join([narrow, wide])
    assert Sheet(draw.COLUMNS).join([wide, wide]).shape == (8, 163, 3)
