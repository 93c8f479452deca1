"""pi3/draw.py: the picture of a validation."""

import cv2
import numpy as np
import pytest

from common.draw import Sheet, colorize
from pi3 import draw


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


def test_a_row_shows_errors_cameras_and_frames(written):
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


@pytest.mark.parametrize("order", [[0, 1, 2], [2, 0, 1], [1, 2, 0]])
def test_the_map_shows_the_highest_of_the_points_at_one_place(order):
    points = np.array([[1.0, 0.5, 2.0], [1.0, -0.5, 2.0], [1.0, 0.0, 2.0]])  # y points down
    colours = np.uint8([[1, 2, 3], [4, 5, 6], [7, 8, 9]])
    image = draw.top_down(np.eye(4)[None], points[order], colours[order])
    assert [(image == colour).all(-1).sum() for colour in colours] == [0, 1, 0]
