"""lbm/metrics.py: the scores of TAP-Vid, on tracks whose errors are known."""

import math

import numpy as np
import pytest

from lbm import metrics


def perfect(frames: int = 6, points: int = 4):
    rng = np.random.default_rng(0)
    tracks = rng.uniform(0, 256, (frames, points, 2)).astype(np.float32)
    visible = np.ones((frames, points), bool)
    visible[3, 0] = False
    queries = np.column_stack([np.zeros(points), tracks[0, :, ::-1]]).astype(np.float32)
    return tracks, visible, queries


def test_metrics_have_the_values_of_their_definitions():
    tracks, visible, queries = perfect()
    ideal = metrics.video_metrics(tracks, visible, tracks, visible, queries)
    assert all(ideal[name] == 1 for name in metrics.REPORTED) and ideal["points"] == 19
    assert ideal["error"] == 0
    away = metrics.video_metrics(tracks + [3, 4], visible, tracks, visible, queries)
    assert away["error"] == pytest.approx(5)
    moved = tracks.copy()
    moved[2:, 1, 0] += 3  # 4 of the 19 points to be found are 3 px off
    result = metrics.video_metrics(moved, visible, tracks, visible, queries)
    assert [result[f"delta_{d}"] for d in metrics.THRESHOLDS] == [15 / 19, 15 / 19, 1, 1, 1]
    assert result["jaccard_1"] == 15 / 23 and result["jaccard_4"] == 1 and result["oa"] == 1
    blind = metrics.video_metrics(tracks, np.zeros_like(visible), tracks, visible, queries)
    assert blind["aj"] == 0 and blind["delta_avg"] == 1 and blind["oa"] == 1 / 20
    late = (tracks, visible, tracks, visible, queries + np.float32([3, 0, 0]))
    assert metrics.video_metrics(*late)["points"] == 8  # frames 4 and 5
    assert metrics.video_metrics(*late, "strided")["points"] == 20  # all but frame 3
    wrong = visible.copy()
    wrong[3, 0] = True
    wrong = (tracks, wrong, tracks, visible, queries)
    assert metrics.video_metrics(*wrong)["oa"] == 19 / 20
    assert metrics.video_metrics(*wrong, known=visible)["oa"] == 1  # not known there


def test_undefined_videos_are_left_out_and_counted():
    tracks, visible, queries = perfect()
    good = metrics.video_metrics(tracks, visible, tracks, visible, queries)
    # No visible point
    unseen = metrics.video_metrics(tracks, visible, tracks, np.zeros_like(visible), queries)
    nothing = tracks[:, :0], visible[:, :0]
    empty = metrics.video_metrics(*nothing, *nothing, queries[:0])
    assert math.isnan(unseen["delta_avg"]) and unseen["oa"] == 1 / 20 and math.isnan(empty["oa"])
    total = metrics.summary([good, unseen, empty])
    assert total["aj"] == total["delta_avg"] == total["delta_1"] == 1
    assert (total["videos"], total["skipped"]) == (3, 2)
    assert total["oa"] == pytest.approx((1 + 1 / 20) / 2) and total["error"] == 0
    nothing = metrics.summary([])
    assert math.isnan(nothing["aj"]) and nothing["videos"] == 0
    with pytest.raises(ValueError, match="query_mode"):
        metrics.video_metrics(tracks, visible, tracks, visible, queries, "last")
