"""lbm/draw.py: tracks drawn on frames."""

import numpy as np
from videos import moving

from common.draw import contact_sheet
from lbm import draw
from lbm.draw import Drawing, colours


def test_tracks_are_drawn_as_dots_rings_and_fading_trails():
    frames = np.full((5, 64, 96, 3), 90, np.uint8)
    tracks = np.stack([np.full((5, 2), 20.0), np.full((5, 2), 20.0)], -1)
    tracks[:, 0, 0], tracks[:, 1, 1] = 20 + 10 * np.arange(5), 50
    visible = np.ones((5, 2), bool)
    visible[2:, 1] = False
    pictures = draw.draw_tracks(frames, tracks, visible)
    assert pictures.shape == frames.shape and pictures.dtype == np.uint8 and (frames == 90).all()
    changed = (pictures != 90).any(-1)
    assert changed[0, 15:25, 15:25].any() and not changed[0, :, 35:].any()
    assert changed[4, 20, 55] and changed[4, 19:21, 25].any()  # the dot, and its trail
    strength = np.abs(pictures[4, 19:21, 25:55].astype(int) - 90).sum((0, 2))
    assert strength[20:25].sum() > 1.3 * strength[:5].sum()  # which fades
    dot, ring = np.abs(pictures[[0, 4], 50, 20].astype(int) - 90).sum(1)
    assert ring < dot
    empty = draw.draw_tracks(frames, tracks[:, :0], visible[:, :0])
    assert np.array_equal(empty, frames)
    nothing = draw.draw_tracks(frames, np.full_like(tracks, np.nan), visible & False)  # no rings
    assert np.array_equal(nothing, frames)
    wild = draw.draw_tracks(frames, np.where(tracks > 40, np.nan, 1e12), visible)
    assert wild.shape == frames.shape
    sheet = contact_sheet([*pictures, pictures[0, :32]], columns=4, gap=2)
    assert sheet.shape == (2 * 66 - 2, 4 * 98 - 2, 3)
    assert np.array_equal(sheet[66:, 98 : 98 + 96][:32], pictures[0, :32])


def test_trails_look_as_if_all_pixels_were_blended():
    class Whole(Drawing):
        def _blend_trails(self, image, fresh):
            faded = self.opacity * 0.1 ** (1 / self.trail)
            self.opacity = np.maximum(faded, fresh / np.float32(255))
            under = image.astype(np.float32)
            image[:] = np.rint(under + (self.layer - under) * self.opacity[..., None])

    rng, frames = np.random.default_rng(0), moving(12, 32, 64)
    tracks = np.float32([32, 16] + rng.normal(0, 2, (60, 5, 2)).cumsum(0))
    drawings = [kind((32, 64), colours(np.arange(5.0))) for kind in (Drawing, Whole)]
    for t, points in enumerate(tracks):
        visible = rng.random(5) < 0.8
        assert np.array_equal(*(it.next(frames[t % 12], points, visible) for it in drawings))
    assert 0 < len(drawings[0].drawn) < 32 * 64 / 2
