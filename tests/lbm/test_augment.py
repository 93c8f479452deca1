"""lbm/augment.py: tracks stay on their pixels through crops, occluders and colour changes."""

import itertools

import cv2
import numpy as np
import pytest
from lbm_clips import noise, smooth
from PIL import Image
from torchvision.transforms import functional as TF

from lbm import augment


def test_view_keeps_tracks_on_their_content():
    """Red and green say where a pixel came from: after zoom, crop and flips a track still lies on
    its own place.
    """
    side, size, biases, flips = 256, np.array([160, 192]), [], set()
    ramp = np.zeros((6, side, side, 3), np.uint8)
    # Pixel i has its centre at i + 0.5
    ramp[..., 0], ramp[..., 1] = (np.arange(side), np.arange(side)[:, None])
    for seed in range(24):
        rng = np.random.default_rng(seed)
        tracks = rng.uniform(4, side - 4, (6, 400, 2)).astype(np.float32)
        view = augment.draw_view((side, side), tracks, np.ones((6, 400), bool), rng, tuple(size))
        moved = augment.move_tracks(tracks, view, tuple(size))
        frames = augment.crop_frames(ramp, view, tuple(size))
        assert frames.shape == (6, *size, 3)
        flips.add(view.flips)
        padded = np.array([side + view.pad[2] + view.pad[3], side + view.pad[0] + view.pad[1]])
        zoom = view.sizes / padded  # of the picture; tracks go by (W'-1)/(W-1) instead
        np.testing.assert_allclose(view.factors, (view.sizes - 1) / (padded - 1))
        exact = (tracks + np.array(view.pad)[[2, 0]]) * zoom[:, None] - view.starts[:, None]
        exact = np.where(view.flips, size[::-1] - exact, exact)
        assert (np.abs(moved - exact) <= np.abs(zoom - 1)[:, None] + 1e-3).all()
        for t in range(6):
            inside = ((exact[t] > 1.5) & (exact[t] < size[::-1] - 1.5)).all(-1)
            assert inside.sum() > 30
            places = (exact[t][inside] - 0.5).astype(np.float32)[None]
            read = cv2.remap(frames[t].astype(np.float32), places, None, cv2.INTER_LINEAR)[0, :, :2]
            error = read + 0.5 - tracks[t][inside]
            assert np.abs(error).max() < 1  # rounded to uint8
            biases.append(error.mean(0))
    assert len(flips) == 4
    # OpenCV's fixed-point resize is 0.12 grey levels low; half a pixel off would be 0.5
    assert np.abs(biases).max() < 0.35


def test_aug_scale_shrinks_rectangles_padding_and_margins():
    drawn = augment.rectangles(np.random.default_rng(0), (10_000, 512, 512), 0.3)
    boxes = np.array([box[1:] for box in itertools.islice(drawn, 400)])
    assert 25 <= (boxes[:, 2:] - boxes[:, :2]).max() <= 30
    tracks = np.full((4, 1, 2), 64, np.float32)
    seen = np.ones((4, 1), bool)
    views = [
        augment.draw_view((128, 160), tracks, seen, np.random.default_rng(i), (96, 128), 0.3)
        for i in range(50)
    ]
    assert max(max(view.pad) for view in views) == 7
    assert min(view.sizes.min() for view in views) == 99


@pytest.mark.parametrize("occlude", [augment.erase, augment.replace])
def test_occlusion_flags_match_the_pixels(occlude):
    touched, total = 0, 0
    for seed in range(8):
        rng = np.random.default_rng(seed)
        frames = noise(rng, 12, 200, 240, 3)
        # Some of them outside
        tracks = rng.uniform(-5, (245, 205), (12, 800, 2)).astype(np.float32)
        before, visible = frames.copy(), rng.random((12, 800)) < 0.8
        seen = visible.copy()
        augment.hide(tracks, visible, occlude(frames, rng))
        assert np.array_equal(frames[0], before[0]) and np.array_equal(visible[0], seen[0])
        assert not (visible & ~seen).any()
        changed = (frames != before).any(-1)
        touched, total = touched + changed.any((1, 2)).sum(), total + 11
        column, row = np.floor(tracks).astype(int).transpose(2, 0, 1)
        inside = (column >= 0) & (column < 240) & (row >= 0) & (row < 200)
        under = changed[np.arange(12)[:, None], row.clip(0, 199), column.clip(0, 239)] & inside
        assert not (visible & under).any()  # what was painted over is hidden
        hidden = seen & ~visible
        # And nothing else is
        assert hidden.sum() > 100 and (under & hidden).sum() > 0.98 * hidden.sum()
    assert 0.35 < touched / total < 0.65


class Draws:
    """Scripted scalar draws; arrays are random."""

    def __init__(self, *integers):
        self.values, self.rng = iter(integers), np.random.default_rng(3)

    def random(self, size=None):
        return 0.0 if size is None else self.rng.random(size)

    def integers(self, low, high):
        return next(self.values)


def test_erase_fills_with_the_mean():
    frames = noise(np.random.default_rng(0), 2, 64, 64, 3)
    before = frames.copy()
    places = np.float32([[15, 26], [24.9, 33.9], [25, 30], [14.9, 30], [20, 34]])
    tracks = np.stack([places, places])
    visible = np.ones((2, 5), bool)
    # One rectangle about (20, 30), 10 wide and 8 high
    augment.hide(tracks, visible, augment.erase(frames, Draws(1, 20, 30, 10, 8)))
    assert (frames[1, 26:34, 15:25] == before[1, 26:34, 15:25].mean((0, 1)).astype(np.uint8)).all()
    assert (frames != before).any(-1).sum() <= 80
    assert visible[0].all() and visible[1].tolist() == [False, False, True, True, True]


def test_replace_pastes_from_a_jittered_frame():
    rng = np.random.default_rng(0)
    frames = np.stack([smooth(rng, 128, 128) for _ in range(3)])
    frames[:, :, 64:] //= 8  # a patch is not as bright as its frame
    before = frames.copy()
    # Into frame 1 about (40, 50), from y = 100, x = 90 of frame 2
    draws = (1, 40, 50, 20, 12, 100, 90, 2)
    draws += (1, 30, 30, 30, 30, 44, 30, 1)  # and into frame 2, from where frame 1 got its patch
    augment.replace(frames, Draws(*draws))
    jitter = Draws()
    parameters = [augment.jitter_parameters(jitter, 3) for _ in range(2)]
    for (t, y, x), (source, y0, x0), (h, w) in (
        ((1, 44, 30), (2, 100, 90), (12, 20)),
        ((2, 15, 15), (1, 44, 30), (30, 30)),
    ):
        whole = before[source]
        for order, values in parameters:
            whole = augment.colour_jitter(whole, order[source], values[source])
        gap = np.abs(frames[t, y : y + h, x : x + w].astype(int) - whole[y0 : y0 + h, x0 : x0 + w])
        assert gap.mean() < 1
    assert (frames != before).any(-1).sum() <= 12 * 20 + 30 * 30


def test_colour_jitter_is_torchvisions():
    image = smooth(np.random.default_rng(0), 64, 80)
    for order in itertools.permutations(range(4)):
        values = np.random.default_rng(order).uniform(-1, 1, 4) * augment.JITTER + (1, 1, 1, 0)
        expected = Image.fromarray(image)
        for step in order:
            name = ("brightness", "contrast", "saturation", "hue")[step]
            expected = getattr(TF, f"adjust_{name}")(expected, float(values[step]))
        got = augment.colour_jitter(image, order, values)
        gap = np.abs(got.astype(int) - np.asarray(expected, int))
        assert gap.mean() < 2 and np.quantile(gap, 0.95) <= 6, (order, gap.mean())


@pytest.mark.parametrize("resize, shape", [(augment.stretch, (24, 32)), (augment.cover, (56, 32))])
def test_seven_channels_are_resized_like_three(resize, shape):
    """OpenCV shrinks at most four at once."""
    frames = np.random.default_rng(0).integers(256, size=(2, 70, 40, 7), dtype=np.uint8)
    tracks = np.zeros((2, 1, 2), np.float32)
    found, _ = resize(frames, tracks, (24, 32))
    assert found.shape == (2, *shape, 7)
    for part in (np.s_[..., :3], np.s_[..., 4:]):
        assert np.array_equal(found[part], resize(frames[part].copy(), tracks, (24, 32))[0])
