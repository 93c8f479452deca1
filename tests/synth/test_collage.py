"""Training data cut out of photographs: the truth fits the pictures."""

import numpy as np
import pytest
from runs import run

from common.images import write_image
from lbm.readers import load_tracks
from stereo.baselines import sgbm
from stereo.draw import move_right
from stereo.readers import list_pairs, read_truth
from synth.collage import lbm, stereo


@pytest.fixture
def photos() -> list[np.ndarray]:
    """Two pictures with much detail."""
    rng = np.random.default_rng(0)
    fine = [stereo.noise(rng, (200, 300, 3), 4, 0, 255) for _ in range(2)]
    return [np.rint(image.clip(0, 255)).astype(np.uint8) for image in fine]


@pytest.mark.expensive
def test_disparities_of_a_collage_fit_both_views(photos):
    for seed in range(4):
        views, truths = stereo.collage(np.random.default_rng(seed), photos)
        left, right = (view.astype(float) for view in views)
        assert left.shape == (128, 224, 3) and all(truth.min() > 0 for truth in truths)
        assert all(truth.max() < 128 for truth in truths)
        moved = move_right(views[1], truths[0])
        assert np.median(abs(moved - left)) < 0.4 * np.median(abs(right - left))
        mirrored = move_right(views[0][:, ::-1], truths[1][:, ::-1])[:, ::-1]
        assert np.median(abs(mirrored - right)) < 0.4 * np.median(abs(right - left))
        assert np.median(abs(sgbm(*views, truths[0]) - truths[0])) < 0.5


@pytest.mark.expensive
def test_tracks_of_a_collage_keep_their_colours(photos):
    for seed in range(4):
        video, tracks, hidden = lbm.clip(np.random.default_rng(seed), photos, 5, (96, 128))
        assert tracks.shape == (256, 5, 2) and hidden.shape == (256, 5)
        x, y = np.moveaxis(np.floor(tracks).astype(int), -1, 0)
        shown = np.stack(video)[np.arange(5), y.clip(0, 95), x.clip(0, 127)].astype(float)
        seen = ~hidden[:, :1] & ~hidden
        seen[:, 0] = False
        change = abs(shown - shown[:, :1])[seen]
        others = abs(shown - shown[::-1, :1])[seen]
        assert len(change) > 50 and np.median(change) < 0.5 * np.median(others)


@pytest.mark.expensive
def test_the_commands_write_what_trainings_read(photos, tmp_path):
    for number, photo in enumerate(photos):
        write_image(tmp_path / "photos" / f"{number}.png", photo)
    options = ("--photos", tmp_path / "photos")
    run("-m", "synth.collage", "stereo", tmp_path / "pairs", *options, "--pairs", 2)
    pairs = list_pairs(tmp_path / "pairs")
    assert len(pairs) == 2 and read_truth(pairs[0]).shape == (128, 224)
    run("-m", "synth.collage", "lbm", tmp_path / "clips", *options, "--clips", 1, "--frames", 3)
    assert load_tracks(tmp_path / "clips" / "0000")[0].shape == (256, 3, 2)


@pytest.mark.parametrize("kind", ["stereo", "lbm"])
def test_a_folder_without_photographs_is_named(kind, tmp_path):
    words = kind, tmp_path / "out", "--photos", tmp_path / "holiday"
    output = run("-m", "synth.collage", *words, code=2)
    assert "error: " in output and "holiday: no images found" in output
    assert "Traceback" not in output and not (tmp_path / "out").exists()


def test_collage_points_stay_on_a_strongly_bent_surface(photos):
    rng = np.random.default_rng(0)
    piece = lbm.Piece(rng, photos[:1], (96, 128), 4, 0.1)
    piece.extent = np.full(2, np.inf)
    piece.bends[2:] = 14
    tracks, hidden = lbm.follow(rng, [piece], 4, (96, 128))
    anchors = np.stack([piece.coordinates(t, tracks[:, t]) for t in range(4)], 1)
    both = ~hidden[:, 0] & ~hidden[:, 3]
    assert len(tracks) == lbm.POINTS and both.sum() > 10
    assert np.abs(anchors[both, 3] - anchors[both, 0]).max() < 0.3


def test_collage_labels_lie_at_pixel_centres_and_on_one_surface():
    finer = stereo.FINER
    slope = lambda size: np.float32(0.2 * (np.indices((size, size)) + 0.5).sum(0))
    floor = slope(16 * finer)
    colour, shape = np.zeros((*floor.shape, 3), np.uint8), np.zeros(floor.shape, np.uint8)
    shape[:, 8 * finer + 1 :] = 255  # the edge cuts through pixels
    board = stereo.Piece(colour, shape, np.full_like(floor, 30 * finer))
    _, disparity = stereo.compose([stereo.Piece(colour, shape | 255, floor), board])
    np.testing.assert_allclose(disparity[:, :8], slope(16)[:, :8], atol=1e-4)
    assert (np.minimum(abs(disparity - slope(16)), abs(disparity - 30)) < 0.2).all()
