"""common/draw.py: colour maps, and sheets of pictures."""

import cv2
import numpy as np
import pytest

from common.draw import BAR, HEIGHT, TITLE, captioned, colorize, named, sheet


def test_colours_run_from_blue_to_red_and_unknown_is_black():
    colors = colorize(np.array([[0.0, 0.5, 1.0], [np.nan, np.inf, 7.0]]), 0.0, 1.0)
    assert colors.shape == (2, 3, 3) and colors.dtype == np.uint8 and (colors[1, :2] == 0).all()
    assert colors[0, 0, 2] > colors[0, 0, 0] and colors[0, 2, 0] > colors[0, 2, 2]  # blue to red
    assert colors[0, 1, 1] > 150 and (colors[1, 2] == colors[0, 2]).all()
    colorize(np.full((2, 2), np.nan), 0.0, 0.0)


def test_pictures_are_large_and_have_their_scale():
    small = np.full((84, 112, 3), 200, np.uint8)
    large = np.zeros((500, 600, 3), np.uint8)
    page = sheet({"image": small, "depth": large}, columns=2, scale=["9 m", "1 m"])
    assert page.shape == (500 + TITLE, 2 * 600 + 8 + BAR, 3)
    assert (page[TITLE + 1 : TITLE + HEIGHT, 1] == 200).all()
    assert (page[:TITLE, :200] < 100).any()  # the title
    highest, lowest = colorize(np.array([[1.0, 0.0]]), 0, 1)[0]
    page = sheet({"depth": large}, columns=1, scale=["9 m", "1 m"])
    assert (page[TITLE, -BAR + 10] == highest).all() and (page[-1, -BAR + 10] == lowest).all()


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


def test_any_name_and_caption_fits(written):
    row = captioned([("a long caption", np.zeros((8, 2, 3), np.uint8))], 16)
    assert row.shape[1] > 80 and (row[:, -3:] == 255).all()
    sample = named(50 * "folder/" + "caf\udce9", row)  # a name in Latin-1
    assert sample.shape[1] < 420
    assert written[-1].startswith("...") and written[-1].endswith("/caf?")
