"""lbm/baselines.py: the trivial trackers, and the refinement of a network's tracks."""

import cv2
import numpy as np
from lbm_clips import smooth

from lbm import baselines


def test_lucas_kanade_follows_a_pan_and_still_stays():
    rng = np.random.default_rng(0)
    wide = cv2.GaussianBlur(smooth(rng, 160, 240), (0, 0), 1.5)
    # The content moves left by 3 px a frame
    video = np.stack([wide[:, 3 * t : 3 * t + 160] for t in range(10)])
    queries = np.array([[0, 100.5, 80.25], [4, 80, 60], [9, 50, 100], [0, 12, 80]], np.float32)
    since = np.arange(10)[:, None] - queries[:, 0]
    truth = queries[:, 1:] - since[..., None] * [3, 0]
    tracks, visible = baselines.lucas_kanade(video, queries)
    assert tracks.shape == (10, 4, 2) and visible[:, :3].all()
    assert np.abs(tracks - truth)[:, :3].max() < 0.3
    assert visible[0, 3] and not visible[6:, 3].any()  # it leaves the picture
    tracks, visible = baselines.still(video, queries)
    assert (tracks == queries[:, 1:]).all() and visible.all()


def test_rough_tracks_are_refined():
    rng = np.random.default_rng(1)
    wide = cv2.GaussianBlur(smooth(rng, 160, 260), (0, 0), 1.5)
    # The content moves left by 10 px a frame, further than Lucas-Kanade would look
    video = np.stack([wide[:, 10 * t : 10 * t + 160] for t in range(10)])
    queries = np.array([[0, 130.5, 80.25], [4, 110, 60]], np.float32)
    since = np.arange(10)[:, None] - queries[:, 0]
    truth = (queries[:, 1:] - since[..., None] * [10, 0]).astype(np.float32)
    started = since >= 0
    rough = truth + np.where(since > 0, 2.5, 0)[..., None].astype(np.float32)
    refined = baselines.refine(video, queries, rough)
    assert np.abs(refined - truth)[started].max() < 0.3
    assert (refined[~started] == rough[~started]).all()
    video[5:] = 128  # nothing to find: the network's own
    assert (baselines.refine(video, queries, rough)[5:] == rough[5:]).all()
