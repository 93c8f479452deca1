"""Results that can be read."""

import numpy as np

from common.draw import BAR, HEIGHT, TITLE, colorize, sheet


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
