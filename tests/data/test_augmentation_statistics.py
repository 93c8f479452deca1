"""The probability and range of each augmentation and random choice in the five training loaders.

The expected values are those of the published recipes, unless a test says that they are ours. Each
loader is opened from its shipped config, as train.py opens it. Files and pixel work are replaced by
stand-ins that record their arguments.

Telling a probability of 0.5 from 0.48 takes tens of thousands of independent draws. So the loaders
get an `EvenGenerator`, with which a few hundred samples are enough.
"""

import sys
from collections import Counter, defaultdict
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import cv2
import numpy as np
import pytest
from PIL import Image
from repetitions import all_but, one_of
from scipy import special, stats

import lbm.train
import moge.train
import mvdiff.train
import pi3.train
import stereo.train
from common import data
from common.rgbd.frames import Frame, Reader
from lbm import augment as lbm_augment
from lbm import dataset as lbm_dataset
from moge import augment as moge_augment
from moge import dataset as moge_dataset
from mvdiff import dataset as mvdiff_dataset
from mvdiff.readers import resize_view
from pi3 import augment as pi3_augment
from pi3 import dataset as pi3_dataset
from pi3 import sampling
from pi3.layouts import public
from pi3.layouts.folder import RGBDFolder
from pi3.training.pi3x_conditions import with_conditions
from stereo import augment as stereo_augment
from stereo import dataset as stereo_dataset
from stereo.readers import Pair

expensive = pytest.mark.expensive

# ------------------------------------------------------------------------------ recording


def even_numbers(seed: int):
    """Yield numbers in [0, 1) of which the first n, for any n, cover that range almost evenly.

    This is van der Corput's sequence in a shuffled order, so that two of them are uncorrelated.
    """
    rng = np.random.default_rng(seed)
    while True:
        numbers = rng.random(1)
        for _ in range(10):
            first = rng.integers(2, size=len(numbers))
            numbers = (numbers.repeat(2) + np.column_stack([first, 1 - first]).ravel()) / 2
        yield from numbers.tolist()


class EvenGenerator(np.random.Generator):
    """A generator whose draws at each place in the code cover their range evenly over the samples.

    `choice` with replacement draws through `random` and `integers`. Permutations and arrays of more
    than 32 numbers are numpy's own.
    """

    def __init__(self, bits: np.random.BitGenerator, watch: "Watch", key: tuple):
        super().__init__(bits)
        self.watch = watch
        self.drawn = watch.drawn[key]  # generators with the same key give the same numbers
        self.visits = Counter()

    def fractions(self, size):
        if size is not None and np.prod(size) > 32:
            return super().random(size)
        caller = sys._getframe(2)
        place = caller.f_code.co_name, caller.f_lineno, caller.f_lasti
        if size is None:
            return self.fraction(place)
        return np.reshape([self.fraction(place) for _ in range(int(np.prod(size)))], size)

    def fraction(self, place: tuple) -> float:
        self.visits[place] += 1
        visit = place, self.visits[place]
        if visit not in self.drawn:
            self.drawn[visit] = next(self.watch.sequences[visit])
        return self.drawn[visit]

    def noted(self, low, high, value):
        caller = sys._getframe(2)
        while caller.f_code.co_name.startswith("<"):  # a comprehension or a lambda
            caller = caller.f_back
        self.watch.record.draws[caller.f_code.co_name].append(Draw((low, high), value))
        return value

    def random(self, size=None, dtype=None):
        return self.fractions(size)

    def uniform(self, low=0.0, high=1.0, size=None):
        return self.noted(low, high, low + (high - low) * self.fractions(size))

    def integers(self, low, high=None, size=None, dtype=None, endpoint=False):
        if high is None:
            low, high = 0, low
        high += endpoint
        return self.noted(low, high, low + np.int64((high - low) * self.fractions(size)))

    def normal(self, loc=0.0, scale=1.0, size=None):
        return loc + scale * special.ndtri(self.fractions(size))

    def beta(self, a, b, size=None):
        return special.betaincinv(a, b, self.fractions(size))


class Draw(NamedTuple):
    """A call of `uniform` or `integers`. The upper bound is excluded."""

    bounds: tuple
    value: float


class Call(NamedTuple):
    args: tuple
    result: object


class Record:
    """A sample, with the calls and the draws that made it, both by the function's name."""

    def __init__(self):
        self.sample = None
        self.calls = defaultdict(list)
        self.draws = defaultdict(list)

    def values(self, function: str, bounds: tuple) -> list:
        return [draw.value for draw in self.draws[function] if draw.bounds == bounds]


class Records(list):
    def calls(self, name: str) -> list[Call]:
        return [call for record in self for call in record.calls[name]]

    def arguments(self, name: str, index: int) -> list:
        return [call.args[index] for call in self.calls(name)]

    def have(self, name: str) -> list[bool]:
        return [bool(record.calls[name]) for record in self]

    def bounds(self, function: str) -> set[tuple]:
        return {draw.bounds for record in self for draw in record.draws[function]}

    def entries(self, key: str) -> list:
        return [record.sample[key] for record in self]


class Watch:
    """Gives the loaders even generators, and records what they do."""

    def __init__(self, monkeypatch):
        seeds = count()
        usual = data.rng
        self.sequences = defaultdict(lambda: even_numbers(next(seeds)))
        self.drawn = defaultdict(dict)
        self.record = Record()
        self.replace = monkeypatch.setattr
        self.replace(data, "rng", lambda *key: EvenGenerator(usual(*key).bit_generator, self, key))

    def on(self, owner, name: str, instead=None) -> None:
        """Record the calls of a function. instead: what runs in its place."""
        function = instead or getattr(owner, name)

        def recorded(*args, **options):
            result = function(*args, **options)
            self.record.calls[name].append(Call((*args, *options.values()), result))
            return result

        self.replace(owner, name, recorded)

    def read(self, read, keys) -> Records:
        records = Records()
        for key in keys:
            self.record = Record()
            self.record.sample = read(key)
            records.append(self.record)
        return records


@pytest.fixture
def watch(monkeypatch, tmp_path) -> Watch:
    monkeypatch.chdir(tmp_path)  # `parse` looks for a run to resume
    return Watch(monkeypatch)


def config_of(train, file: str = "default.yaml", *words: str):
    path = Path(train.__file__).parent / "configs" / file
    return train.parse([*words] if file == "default.yaml" else ["--config", str(path), *words])


def unchanged(image, *args, **options):
    return image


# ------------------------------------------------------------------------------ assertions


def assert_share(events, probability: float) -> None:
    """For events that even draws decide. Never and always are exact."""
    assert len(events) >= 32
    tolerance = 0 if probability in (0, 1) else 0.01
    assert np.mean(events) == pytest.approx(probability, abs=tolerance)


def assert_shares(values, weights: dict) -> None:
    assert set(values) == set(weights)
    for key, weight in weights.items():
        assert_share([value == key for value in values], weight / sum(weights.values()))


def assert_uniform(values, low: float, high: float, rounding: float = 1e-6) -> None:
    """The values reach both ends, pass neither, and are evenly spread in between.

    rounding: how far they may pass an end, as a share of the range.
    """
    fractions = (np.ravel(values) - low) / (high - low)
    assert len(fractions) >= 100
    gap = 8 / len(fractions) + rounding
    assert -rounding <= fractions.min() <= gap
    assert -rounding <= 1 - fractions.max() <= gap
    assert stats.kstest(fractions, "uniform", method="asymp").statistic < limit_for(fractions)


def assert_integers(values, first: int, last: int) -> None:
    """Each whole number from first to last occurs, about equally often, and no other does."""
    numbers, counts = np.unique(values, return_counts=True)
    assert numbers.tolist() == list(range(first, last + 1))
    expected = np.arange(1, len(numbers) + 1) / len(numbers)
    assert np.abs(counts.cumsum() / counts.sum() - expected).max() < limit_for(values)


def limit_for(values) -> float:
    """The distance between distribution functions that chance exceeds once in 1,500 times."""
    return 2 / np.size(values) ** 0.5


def assert_independent(*events) -> None:
    correlations = np.corrcoef(np.array(events, float)) - np.eye(len(events))
    assert np.abs(correlations).max() < 5 / len(events[0]) ** 0.5


# ------------------------------------------------------------------------------ lbm


def lbm_clips(watch, *words: str, frames: int = 24, channels: int = 0):
    """The loader, on 512 x 512 clips of 625 still points. Without channels there are no pixels."""
    axis = np.linspace(16, 496.3, 25, dtype=np.float32)  # no crop starts at a tie of rounding
    points = np.stack(np.meshgrid(axis, axis), -1).reshape(-1, 1, 2)
    hidden = np.zeros((len(points), frames), bool)
    video = np.zeros((frames, 512, 512, channels), np.uint8)
    watch.replace(lbm_dataset, "list_sequences", lambda root: list("abcdefgh"))
    watch.on(lbm_dataset, "load_tracks", lambda folder: (points.repeat(frames, 1), hidden, ~hidden))
    watch.on(lbm_dataset, "load_frames", lambda folder, total, start, span: video[start:][:span])
    watch.on(lbm_dataset, "crop_frames", lambda frames, view, size: frames[:, :1, :1])
    watch.on(lbm_augment, "colour_jitter", unchanged)
    watch.on(cv2, "GaussianBlur", unchanged)
    if not channels:
        watch.on(lbm_augment, "erase", lambda *args: [])
        watch.on(lbm_augment, "replace", lambda *args: [])
    return lbm_dataset.open_data(config_of(lbm.train, "default.yaml", *words), check=False)


def assert_lbm_jitter(calls: list[Call]) -> None:
    orders = np.array([call.args[1] for call in calls])
    values = np.array([call.args[2] for call in calls])
    assert len(np.unique(orders, axis=0)) == 24
    assert_integers(orders[:, 0], 0, 3)
    for factors in values.T[:3]:
        assert_uniform(factors, 0.8, 1.2)
    assert_uniform(values[:, 3], -0.25 / 3.14, 0.25 / 3.14)
    assert_independent(*values.T)
    assert len(np.unique(values, axis=0)) == len(values)  # each frame has its own


@expensive
def test_lbm_colours_blur_padding_zoom_and_flips(watch):
    records = watch.read(lbm_clips(watch).read, range(512))

    assert_share(records.have("erase"), 1)
    assert_share(records.have("replace"), 1)
    assert_share(records.have("colour_jitter"), 0.25)
    assert_share(records.have("GaussianBlur"), 0.25)
    assert {len(record.calls["colour_jitter"]) for record in records} == {0, 24}
    assert {len(record.calls["GaussianBlur"]) for record in records} == {0, 24}
    assert_lbm_jitter(records.calls("colour_jitter"))
    sigmas = records.arguments("GaussianBlur", 2)
    assert_uniform(sigmas, 0.1, 2.0)
    assert len(set(sigmas)) > 128 * 12  # one a frame, not one a clip
    assert set(records.arguments("GaussianBlur", 1)) == {(11, 11)}

    views = records.arguments("crop_frames", 1)
    assert set(records.arguments("crop_frames", 2)) == {(384, 512)}
    pads = np.array([view.pad for view in views]).T
    for side in pads:
        assert_integers(side, 0, 24)
    assert_uniform([view.factors[0, 1] for view in views], 0.75, 1.25, rounding=0.01)
    flips = np.array([view.flips for view in views]).T
    assert_share(flips[0], 0.5)
    assert_share(flips[1], 0.5)
    assert_independent(*flips, *pads, records.have("colour_jitter"), records.have("GaussianBlur"))


def test_lbm_zoom_drifts_and_the_crop_wanders(watch):
    watch.on(lbm_dataset, "draw_view")
    records = watch.read(lbm_clips(watch).read, range(32))

    # The official loader draws +15 only from the third frame on; ours does for the second, too
    assert records.bounds("draw_view") == {(0, 25), (0.75, 1.25), (-0.05, 0.05), (-15, 16)}
    for record in records:
        (call,) = record.calls["draw_view"]
        view = call.result
        zoom, *pushes = [draw.value for draw in record.draws["draw_view"][4:]]
        zoom_pushes, crop_pushes = np.reshape(pushes, (2, 23, 2))
        top, bottom, left, right = view.pad
        padded = np.array([512 + left + right, 512 + top + bottom])
        drift = np.zeros(2)
        shift = np.zeros(2)
        middle = (call.args[1][0] + (left, top)).mean(0) * view.factors[0]
        start = np.trunc(middle - (256, 192))
        for t in range(24):
            if t == 1:
                drift = zoom_pushes[0]
                shift = crop_pushes[0]
            elif t > 1:
                drift = 0.8 * drift + 0.2 * zoom_pushes[t - 1]
                shift = np.trunc(0.8 * shift + 0.2 * crop_pushes[t - 1])
            zoom = zoom + drift
            zoom = np.clip((zoom + zoom.mean()) / 2, 0.2, 2)
            size = np.maximum(np.trunc(padded * zoom), (512 + 10, 384 + 10))
            zoom = (size - 1) / (padded - 1)
            start = np.clip(start + shift, 0, size - (512, 384) - 1)
            assert view.sizes[t].tolist() == size.tolist()
            assert view.starts[t].tolist() == start.tolist()


@pytest.mark.parametrize(("fraction", "limit"), [(0.0, 0.2), (0.99, 2)])
def test_lbm_zoom_that_keeps_drifting_stops_at_its_limit(watch, fraction, limit):
    watch.replace(EvenGenerator, "fraction", lambda rng, place: fraction)
    tracks = np.zeros((24, 1, 2))
    visible = np.ones((24, 1), bool)
    view = lbm_augment.draw_view((4000, 4000), tracks, visible, data.rng(0, 0))

    assert view.factors[-1] == pytest.approx(limit, abs=0.001)


@expensive
def test_lbm_occluders(watch):
    clips = lbm_clips(watch, channels=3)
    watch.on(lbm_augment, "erase")
    watch.on(lbm_augment, "replace")
    watch.on(lbm_augment, "hide")
    records = watch.read(clips.read, range(32))

    for name in ("erase", "replace"):
        boxes = [call.result for call in records.calls(name)]
        counts = np.array([np.bincount([box[0] for box in some], minlength=24) for some in boxes])
        assert not counts[:, 0].any()
        assert_share(counts[:, 1:].ravel() > 0, 0.5)
        assert_integers(counts[counts > 0], 1, 10)
        _, x0, y0, x1, y1 = np.concatenate(boxes).T
        for first, last in ((x0, x1), (y0, y1)):
            sides = (last - first)[(first > 0) & (last < 511)]
            assert (sides.min(), sides.max()) == (2, 100)  # odd ones are rounded to even ones
            assert (first.min(), last.max()) == (0, 511)
    assert records.bounds("rectangles") == {(1, 11), (0, 512), (2, 100)}

    for record in records:
        erased = record.calls["erase"][0].result
        pasted = record.calls["replace"][0].result
        assert record.calls["hide"][0].args[2] == erased + pasted
        bounds = []
        for _, x0, y0, x1, y1 in pasted:
            bounds += [(0, 512 - (y1 - y0)), (0, 512 - (x1 - x0)), (0, 24)]
        assert [draw.bounds for draw in record.draws["replace"]] == bounds
        sources = set(record.values("replace", (0, 24)))
        of_patches = [call for call in record.calls["colour_jitter"] if len(call.args[0]) == 1]
        assert len(of_patches) == 2 * len(sources)
    assert_lbm_jitter(records.calls("colour_jitter"))


def test_lbm_points_and_queries(watch):
    clips = lbm_clips(watch)
    watch.on(clips, "_choose_points")
    records = watch.read(clips.read, range(64))

    assert clips.min_points == 16
    assert not clips.late_points
    places = []
    for call in records.calls("_choose_points"):
        candidates = np.flatnonzero(call.args[0][0])
        assert len(set(call.result)) == min(256, len(candidates))
        assert set(call.result) <= set(candidates)
        places += list((np.searchsorted(candidates, call.result[:8]) + 0.5) / len(candidates))
    assert_uniform(places, 0, 1)

    times = np.array(records.entries("queries"))[..., 0]
    always_visible = np.array(records.entries("visible")).all(1)
    assert times.shape == (64, 256)
    assert np.flatnonzero(times.any(0)).tolist() == list(range(64))
    assert_integers(times[:, :64][always_visible[:, :64]], 0, 23)

    names = [folder.name for folder in records.arguments("load_tracks", 0)]
    epochs = {"".join(names[first : first + 8]) for first in range(0, 64, 8)}
    assert len(epochs) == 8
    assert all(sorted(epoch) == list("abcdefgh") for epoch in epochs)


@pytest.mark.parametrize(("words", "longest"), [((), 1), (("data.max_stride=4",), 4)])
def test_lbm_start_and_stride_of_a_short_clip(watch, words, longest):
    """Strides and the last possible start are ours: the official loader draws neither."""
    clips = lbm_clips(watch, "data.frames=2", *words, frames=6)
    records = watch.read(clips.read, range(256))

    starts = np.array(records.arguments("load_frames", 2))
    strides = np.array(records.arguments("load_frames", 3)) - 1
    assert_shares(strides, dict.fromkeys(range(1, longest + 1), 1))
    for stride in range(1, longest + 1):
        assert_integers(starts[strides == stride], 0, 5 - stride)


# ------------------------------------------------------------------------------ stereo

RAFT = {"brightness": (0.6, 1.4), "contrast": (0.6, 1.4), "saturation": (0, 1.4)}
RAFT["hue"] = (-0.5 / 3.14, 0.5 / 3.14)
RAFT_SPARSE = dict.fromkeys(("brightness", "contrast", "saturation"), (0.7, 1.3))
RAFT_SPARSE["hue"] = (-0.3 / 3.14, 0.3 / 3.14)
MILD = {"brightness": (0.8, 1.2), "contrast": (0.8, 1.2), "saturation": (0, 1.4)}
MILD |= {"hue": (-0.05, 0.05), "gamma": (0.8, 1.2)}


class Pairs(list):
    def incomplete(self) -> list:
        return []


def stereo_pairs(watch, *words: str, file="default.yaml", size=(1080, 1920), **fields):
    """The loader, on blank pairs. A set has 16 of them, or as many as its folder's name says.

    fields: those of `Pair`.
    """

    def list_pairs(path, **options) -> Pairs:
        names = range(int(path) if path.isdigit() else 16)
        return Pairs(Pair(str(name), "l", "r", "d", "pfm", **fields) for name in names)

    views = [np.broadcast_to(np.uint8(level), (*size, 3)) for level in (0, 1)]
    truth = np.broadcast_to(np.float32(1), size)
    corner = lambda values, matrix, crop: values[:2, :2].copy()
    watch.replace(stereo_dataset, "list_pairs", list_pairs)
    watch.replace(stereo_dataset, "read_views", lambda pair: views)
    watch.replace(stereo_dataset, "read_truth", lambda pair, side: truth)
    watch.replace(stereo_dataset, "is_sparse", lambda known: False)
    for name in ("cut_image", "cut_disparity", "move_points"):
        watch.on(stereo_augment, name, corner)
    for name in ("change_colours", "right_view_disparity"):
        watch.on(stereo_augment, name, unchanged)
    for name in ("draw_scale", "misalign", "erase"):
        watch.on(stereo_augment, name)
    return stereo_dataset.open_data(config_of(stereo.train, file, *words), 1)


def crop_matrices(records: Records) -> np.ndarray:
    """(samples, 2, 3), from the pixels of the left crop to those of its source."""
    return np.array(records.arguments("cut_image", 1)[::2])


def magnifications(records: Records) -> np.ndarray:
    """(samples, 2), in x and y."""
    return 1 / np.abs(crop_matrices(records)[:, [0, 1], [0, 1]])


@pytest.mark.parametrize(
    ("file", "sizes", "applied"),
    [
        ("default.yaml", [(320, 736)], {"stretch", "colours", "eraser", "shift"}),
        ("mix.yaml", [(320, 736)], {"stretch", "colours", "eraser", "shift"}),
        ("sceneflow.yaml", [(320, 736)], set()),
        ("stereo_v1.json", [(384, 512), (480, 640)], {"stretch", "colours", "mirror"}),
    ],
)
def test_stereo_recipes_apply_their_augmentations_and_no_others(watch, file, sizes, applied):
    pairs = stereo_pairs(watch, file=file, right_disparity="d")
    records = watch.read(pairs.read, range(64))

    seen = {
        "stretch": magnifications(records) != 1,
        "colours": records.have("change_colours"),
        "eraser": records.have("erase"),
        "shift": records.arguments("misalign", 1),
        "turn": records.arguments("misalign", 2),
        "mirror": crop_matrices(records)[:, 0, 0] < 0,
        "upside down": crop_matrices(records)[:, 1, 1] < 0,
    }
    assert {name for name, values in seen.items() if np.any(values)} == applied
    assert_shares(records.arguments("cut_image", 2), dict.fromkeys(sizes, 1))
    assert pairs.min_valid == 0.001


def test_stereo_scale_stretch_crop_eraser_and_shift(watch):
    records = watch.read(stereo_pairs(watch).read, range(512))

    scales = magnifications(records)
    is_stretched = scales[:, 0] != scales[:, 1]
    assert_share(is_stretched, 0.8)
    assert records.bounds("draw_scale") == {(-0.2, 0.4), (-0.2, 0.2)}
    for record, scale in zip(records, scales, strict=True):
        (shared,) = record.values("draw_scale", (-0.2, 0.4))
        each = record.values("draw_scale", (-0.2, 0.2)) or [0, 0]
        assert np.abs(np.log2(scale) - shared - each).max() < 1e-9

    corners = (crop_matrices(records)[:, :, 2] + 0.5) * scales - 0.5
    room = np.round(scales * (1920, 1080)) - (736, 320)
    ends = [[draw.bounds[1] for draw in record.draws["draw_crop"]] for record in records]
    assert ends == (room + 1).tolist()
    places = corners / room
    assert_uniform(places[:, 0], 0, 1)
    assert_uniform(places[:, 1], 0, 1)

    assert_share(records.have("erase"), 0.5)
    assert all(image.all() for image in records.arguments("erase", 0))  # the right view
    rows = records.arguments("misalign", 1)
    assert_shares(rows, dict.fromkeys(range(-2, 3), 1))
    left, right = np.reshape(records.arguments("cut_image", 1), (-1, 2, 2, 3)).swapaxes(0, 1)
    assert np.allclose((right - left)[:, 1, 2] * scales[:, 1], rows)
    assert_independent(is_stretched, *places.T, records.have("erase"), rows)


def test_stereo_sparse_pairs_are_scaled_but_not_stretched_or_shifted(watch):
    records = watch.read(stereo_pairs(watch, sparse=True).read, range(256))

    x, y = magnifications(records).T
    assert (x == y).all()
    assert_share(x != 1, 0.8)
    assert_uniform(np.log2(x[x != 1]), -0.2, 0.4)
    assert not any(records.arguments("misalign", 1))


def test_stereo_scaled_pairs_keep_eight_pixels_more_than_the_crop(watch):
    records = watch.read(stereo_pairs(watch, size=(540, 744)).read, range(32))

    assert magnifications(records).min() == 1


@pytest.mark.parametrize(
    ("file", "sparse", "ranges", "apart", "orders"),
    [
        pytest.param("default.yaml", False, RAFT, 0.2, 24, id="raft"),
        pytest.param("default.yaml", True, RAFT_SPARSE, 0, 24, id="raft_sparse"),
        pytest.param("stereo_v1.json", False, MILD, 0.2, 1, id="mild"),
    ],
)
def test_stereo_colours(watch, file, sparse, ranges, apart, orders):
    records = watch.read(stereo_pairs(watch, file=file, sparse=sparse).read, range(512))

    changes = [[call.args[1:] for call in record.calls["change_colours"]] for record in records]
    assert_share([len(some) == 2 * len(ranges) for some in changes], apart)
    assert_share([len(some) == len(ranges) for some in changes], 1 - apart)
    assert all(len(set(some)) == len(some) for some in changes)
    found = {tuple(dict(some)) for some in changes}
    assert len(found) == orders
    assert tuple(ranges) in found
    for kind, bounds in ranges.items():
        factors = [factor for some in changes for name, factor in some if name == kind]
        assert_uniform(factors, *bounds)
    bounds = np.array(sorted(records.bounds("jitter")))
    assert bounds == pytest.approx(np.array(sorted(set(ranges.values()))), rel=0.001)  # pi or 3.14


def test_stereo_erased_rectangles(watch):
    pairs = stereo_pairs(watch, "data.image_augmentation=[eraser]")
    stripes = np.zeros((320, 736, 3), np.uint8)
    stripes[::2] = 200
    watch.on(stereo_augment, "cut_image", lambda *args: stripes)
    records = watch.read(pairs.read, range(32))

    assert records.bounds("erase") == {(1, 3), (0, 736), (0, 320), (50, 100)}
    for record in records:
        expected = stripes.copy()
        drawn = [record.values("erase", bounds) for bounds in ((0, 736), (0, 320), (50, 100))]
        assert len(drawn[0]) == sum(record.values("erase", (1, 3)))
        for x, y, (width, height) in zip(*drawn, strict=True):
            expected[y : y + height, x : x + width] = 100
        assert np.array_equal(record.sample["right_image"], expected)


@pytest.mark.parametrize(
    ("word", "right_disparity", "mirrored", "upside_down"),
    [
        ("data.image_augmentation=[flipping,vertical_flipping]", "d", 0.5, 0.5),
        ("data.image_augmentation=[flipping]", "", 0, 0),
        ("data.stereo_augmentation=true", "", 0.5, 0.5),
    ],
)
def test_stereo_flips(watch, word, right_disparity, mirrored, upside_down):
    pairs = stereo_pairs(watch, word, size=(320, 736), right_disparity=right_disparity)
    records = watch.read(pairs.read, range(256))

    in_x, in_y = (crop_matrices(records)[:, [0, 1], [0, 1]] < 0).T
    assert_share(in_x, mirrored)
    assert_share(in_y, upside_down)
    assert [image.all() for image in records.entries("left_image")] == in_x.tolist()  # exchanged
    if mirrored:
        assert_independent(in_x, in_y)


def test_stereo_right_perturbation(watch):
    pairs = stereo_pairs(watch, "data.image_augmentation=[right_perturbation]")
    records = watch.read(pairs.read, range(512))

    rows = np.array(records.arguments("misalign", 1))
    degrees = np.array(records.arguments("misalign", 2))
    assert_share(rows != 0, 0.3)
    assert_uniform(rows[rows != 0], -1, 1)
    assert_uniform(degrees[rows != 0], -0.5, 0.5)
    assert records.bounds("sample") == {(-1, 1), (-0.5, 0.5)}


def test_stereo_sets_are_drawn_by_weight_or_by_the_root_of_their_size(watch):
    entries = "data.datasets=[{path: '4'}, {path: '9'}, {path: '1', weight: 5}]"
    records = watch.read(stereo_pairs(watch, entries).read, range(512))

    sets, items = np.array([name.split("/") for name in records.entries("name")], int).T
    assert_shares(sets, {4: 2, 9: 3, 1: 5})
    assert_integers(items[sets == 9], 0, 8)


def test_stereo_crop_sizes_from_ranges(watch):
    ranges = "data.area_range=[1e7,4e7]", "data.aspect_ratio_range=[1,3]"  # rounding hardly counts
    pairs = stereo_pairs(watch, "data.image_sizes=null", *ranges)
    height, width = np.array([pairs.crop_at(step) for step in range(512)]).T

    assert not (height % 32).any()
    assert not (width % 32).any()
    assert_uniform(height * width, 1e7, 4e7, rounding=0.01)
    assert_uniform(width / height, 1, 3, rounding=0.02)


# ------------------------------------------------------------------------------ moge

USUAL = {"jittering", "jpeg_loss", "blurring"}
# The sets of MoGe-2: weight, and the least share of the field of view
REAL = {
    "A2D2": (0.8, 0.5),
    "ARKitScenes": (8.6, 0.5),
    "Argoverse2": (7.4, 0.5),
    "MegaDepth": (5.6, 0.5),
    "Taskonomy": (10, 0.75),
    "Waymo": (6.4, 0.5),
    "ScanNetpp": (4.8, 0.33),
    "BlendedMVS": (12, 0.5),
}
SYNTHETIC = {
    "ObjaverseV1": (4.8, 0.7),
    "GTA-SfM": (2.8, 0.5),
    "Hypersim": (5, 0.5),
    "IRS": (5.6, 0.5),
    "KenBurns": (1.6, 0.75),
    "MatrixCity": (1.3, 0.33),
    "MidAir": (4, 0.33),
    "MVS-Synth": (1.2, 0.33),
    "Structured3D": (4.8, 0.5),
    "Synthia": (1.2, 0.75),
    "TartanAir": (5, 0.5),
    "UrbanSyn": (2.1, 0.5),
    "ApolloSynthetic": (4, 0.5),
    "Synscapes": (2, 0.5),
    "UnrealStereo4K": (1.7, 0.33),
    "EDEN": (1.2, 0.5),
}
ONE_SET = "data.datasets=[{path: images, label_type: synthetic}]"


def moge_images(watch, file: str, *words: str, fov: float = 60):
    """The config and the loader, on sets of 8 white, square images with this field of view."""
    focal = 0.5 / np.tan(np.radians(fov) / 2)
    instance = {
        "image": np.full((8, 8, 3), 255, np.uint8),
        "depth": np.linspace(1, 4, 64, dtype=np.float32).reshape(8, 8),
        "intrinsics": np.array([[focal, 0, 0.5], [0, focal, 0.5], [0, 0, 1]]),
    }
    instances = SimpleNamespace(name="images", where=str, read=lambda name: instance)
    instances.training_names = lambda index: list("01234567")
    watch.replace(moge_dataset, "open_instances", lambda *args, **options: instances)
    for name in ("warp_image", "warp_depth", "jitter"):
        watch.on(moge_augment, name, unchanged)
    for name in ("draw_view", "fit_view"):
        watch.on(moge_augment, name)
    cfg = config_of(moge.train, file, *words)
    return cfg, moge_dataset.open_data(cfg)


def moge_records(watch, images, samples: int, size=(8, 8)) -> Records:
    return watch.read(images.read, [(position, *size) for position in range(samples)])


def moge_settings(watch, images) -> dict[str, tuple]:
    """What reaches the augmentations of each set, and its weight."""
    watch.on(moge_augment, "augment_colors", unchanged)
    settings = {}
    for source in images.sources:
        (record,) = watch.read(lambda it: images.view(it, 0, (8, 8), data.rng(0, 0)), [source])
        _, _, centre, absolute, relative, _, roll = record.calls["draw_view"][0].args
        colours = set(record.calls["augment_colors"][0].args[2])
        assert roll == 0
        settings[source.name] = source.weight, centre, list(absolute), list(relative), colours
    return settings


@pytest.mark.parametrize("file", ["default.yaml", "v1.json"])
def test_moge_settings_of_a_set_without_its_own(watch, file):
    _, images = moge_images(watch, file, ONE_SET)

    assert moge_settings(watch, images) == {"images": (1, 0.5, [1, 179], [0.01, 1], USUAL)}


def test_moge_settings_of_each_set_of_version_1(watch):
    """These entries are an example, not a published recipe."""
    _, images = moge_images(watch, "v1.json")

    assert moge_settings(watch, images) == {
        "TartanAir": (4.8, 0.25, [30, 150], [0.5, 1], USUAL | {"shot_noise"}),
        "MegaDepth": (5.6, 0.5, [1, 179], [0.5, 1], USUAL),
        "Waymo": (6.4, 0.5, [1, 179], [0.5, 1], USUAL),
    }


@pytest.mark.parametrize(("file", "sets"), [("v2.json", 24), ("public.yaml", 10)])
def test_moge_settings_of_each_set_of_version_2(watch, file, sets):
    _, images = moge_images(watch, file)
    settings = moge_settings(watch, images)

    expected = {}
    added = {"TartanAirV2": (2, 0.5)}  # by public.yaml
    for name, (weight, least) in (REAL | SYNTHETIC | added).items():
        colours = USUAL | ({"dof"} if name in REAL else {"dof", "shot_noise"})
        expected[name] = weight, 0.5, [1, 179], [least, 1], colours
    expected["ObjaverseV1"] = 4.8, 0.25, [1, 179], [0.7, 1], USUAL | {"shot_noise"}
    assert len(settings) == sets
    assert settings == {name: expected[name] for name in settings}


@expensive
def test_moge_mirror_colours_blur_and_noise(watch):
    every = "data.image_augmentation=[jittering,dof,shot_noise,blurring,jpeg_loss]"
    _, images = moge_images(watch, "default.yaml", ONE_SET, every)
    watch.on(moge_augment, "blur_radius", lambda depth, *args: np.zeros(depth.shape, np.uint8))
    watch.on(EvenGenerator, "poisson", lambda rng, expected: expected)
    watch.on(cv2, "resize", unchanged)
    watch.on(cv2, "imencode")
    records = moge_records(watch, images, 512)

    mirrored = [depth[0, 0] > depth[0, -1] for depth in records.entries("depth")]
    halves = [mirrored, *map(records.have, ("blur_radius", "poisson", "resize", "imencode"))]
    for events in halves:
        assert_share(events, 0.5)
    assert_independent(*halves)

    assert_share(records.have("jitter"), 1)
    brightness, contrast, saturation, hue, gamma = np.array(records.arguments("jitter", 1)).T
    for factors in (brightness, contrast, saturation, gamma):
        assert_uniform(factors, 0.9, 1.1)
    assert_uniform(hue, -0.05, 0.05)
    assert_independent(brightness, contrast, saturation, hue, gamma)

    assert_integers(records.arguments("blur_radius", 1), 0, 11)
    photons = [it.calls["poisson"][0].args[1].max() for it in records if it.calls["poisson"]]
    assert_uniform(np.log(photons), np.log(100), np.log(10000))
    assert_integers([quality for _, quality in records.arguments("imencode", 2)], 20, 99)

    blurred = [record for record in records if record.calls["resize"]]
    for record in blurred:
        (share,) = record.values("augment_colors", (0.25, 1))
        assert record.calls["resize"][0].args[1:] == ((int(8 * share),) * 2, cv2.INTER_AREA)
    ways_back = cv2.INTER_LINEAR_EXACT, cv2.INTER_CUBIC, cv2.INTER_LANCZOS4
    assert_shares(records.arguments("resize", 2)[1::2], dict.fromkeys(ways_back, 1))
    assert (np.log(100), np.log(10000)) in records.bounds("augment_colors")


@pytest.mark.parametrize("name", ["jittering", "dof", "shot_noise", "blurring", "jpeg_loss"])
def test_moge_applies_only_the_named_augmentation(watch, name):
    _, images = moge_images(watch, "default.yaml", ONE_SET, f"data.image_augmentation=[{name}]")
    watch.on(moge_augment, "depth_of_field", unchanged)
    watch.on(EvenGenerator, "poisson", lambda rng, expected: expected)
    watch.on(cv2, "resize")
    watch.on(cv2, "imencode")
    records = moge_records(watch, images, 8)

    functions = {"jittering": "jitter", "dof": "depth_of_field", "shot_noise": "poisson"}
    functions |= {"blurring": "resize", "jpeg_loss": "imencode"}
    assert [key for key, function in functions.items() if records.calls(function)] == [name]


def test_moge_focus_lies_between_the_nearest_and_the_farthest_finite_depth(watch):
    depth = np.float32([[0.5, 1, 4, np.inf]])
    records = watch.read(lambda it: moge_augment.blur_radius(depth, 3, data.rng(0, it)), [0])

    assert records.bounds("blur_radius") == {(0.25, 2)}  # as disparities


@pytest.mark.parametrize(
    ("fov", "size", "words", "low", "high"),
    all_but(
        [
            (60, (8, 8), (), 1, 60),
            (120, (8, 8), (), 1.2, 120),
            (120, (8, 8), ("data.fov_range_absolute=[30,100]",), 30, 100),
            (90, (8, 16), ("data.fov_range_relative=[0.5,1]",), 23.4018, 53.1301),
        ],
        (120, (8, 8), (), 1.2, 120),
    ),
)
def test_moge_field_of_view_and_direction(watch, fov, size, words, low, high):
    """The official loader ignores the upper end of `fov_range_absolute`."""
    words = ONE_SET, "data.image_augmentation=[]", *words
    _, images = moge_images(watch, "default.yaml", *words, fov=fov)
    records = moge_records(watch, images, 256, size)

    rays = np.array(records.arguments("fit_view", 1))[:, 2]
    sides = np.array([call.args[3:] for call in records.calls("fit_view")])
    fovs = np.degrees(2 * np.arctan(sides / 2))
    turns = np.degrees(np.arctan(rays[:, :2] / rays[:, 2:])) / (fov - fovs)
    assert_uniform(fovs[:, 0], low, high)
    assert_uniform(turns[:, 0], -0.25, 0.25)
    assert_uniform(turns[:, 1], -0.25, 0.25)
    assert_independent(fovs[:, 0], *turns.T)
    of_turns, of_fov = sorted(records.bounds("draw_view"))
    assert of_turns == (-0.5, 0.5)
    assert np.degrees(of_fov) == pytest.approx([low, high], abs=0.001)


def test_moge_roll_is_normal(watch):
    """`data.roll` is ours."""
    words = "data.roll=20", "data.center_augmentation=0", "data.image_augmentation=[]"
    _, images = moge_images(watch, "default.yaml", ONE_SET, *words)
    rotations = np.array(moge_records(watch, images, 256).arguments("fit_view", 1))

    degrees = np.degrees(np.arctan2(rotations[:, 1, 0], rotations[:, 0, 0]))
    assert_uniform(stats.norm.cdf(degrees / 20), 0, 1)
    assert degrees.std() == pytest.approx(20, rel=0.02)


def test_moge_sets_are_drawn_by_weight(watch):
    _, images = moge_images(watch, "v1.json")
    watch.on(moge_augment, "augment_colors", unchanged)
    names = moge_records(watch, images, 256).entries("name")

    sets, items = zip(*(name.split("/") for name in names), strict=True)
    assert_shares(sets, {"TartanAir": 4.8, "MegaDepth": 5.6, "Waymo": 6.4})
    assert_integers(np.array(items, int), 0, 7)


@pytest.mark.parametrize("file", ["default.yaml", "v1.json", "v2.json", "public.yaml"])
def test_moge_image_sizes(watch, file):
    words = [ONE_SET] if file == "default.yaml" else []
    cfg, images = moge_images(watch, file, "batch_size=1", "accumulation=1", *words)
    records = watch.read(lambda step: next(images.plan(cfg, step))[0], range(256))

    _, width, height = np.array([record.sample for record in records]).T
    assert_uniform(width * height, 250_000, 1_000_000, rounding=0.002)
    assert_uniform(width / height, 0.5, 2, rounding=0.002)
    assert records.bounds("size_of") == {(250_000, 1_000_000), (0.5, 2)}


def test_moge_listed_image_sizes_are_equally_likely(watch):
    _, images = moge_images(watch, "default.yaml", ONE_SET, "data.image_sizes=[[28,14],[14,42]]")

    sizes = [images.size_of(range(1), step) for step in range(64)]
    assert_shares(sizes, {(28, 14): 1, (14, 42): 1})


# ------------------------------------------------------------------------------ pi3

PUBLISHED_SETS = ("tartanair", "scannet", "co3d")
STAGES = ["default.yaml", "train_pi3_lowres.yaml", "train_pi3_highres.yaml"]
STAGES += ["train_pi3_conf.yaml", "train_pi3x.yaml"]
FRAMES = 4000


def pi3_samples(watch, file="default.yaml", only: str | None = None):
    """The loader, on sets of 8 blank sequences of FRAMES frames. only: the one set to draw from."""

    def open_blank(reader, root, *args, **options) -> None:
        reader.root = Path(root)
        reader.sequences = [reader.root / str(item) for item in range(8)]

    intrinsics = np.float32([[20, 0, 14], [0, 20, 14], [0, 0, 1]])
    depth = np.ones((28, 28), np.float32)
    image = np.zeros((28, 28, 3), np.uint8)
    frame = Frame(image, depth, intrinsics, np.eye(4), foreground=np.tri(28, dtype=bool))
    watch.replace(Reader, "__init__", open_blank)
    watch.replace(sampling.Reader, "numbers", lambda reader, item: range(FRAMES))
    watch.replace(sampling.Reader, "read", lambda reader, item, number: frame)
    watch.replace(sampling.Reader, "in_metres", lambda reader, item: True)
    watch.replace(pi3_dataset, "missing_weights", lambda cfg: [])
    words = [f"data.{name}.root={name}" for name in PUBLISHED_SETS]
    if only:
        words += [f"data.weights.{name}=0" for name in PUBLISHED_SETS if name != only]
    return pi3_dataset.open_data(config_of(pi3.train, file, *words))[0]


def pi3_records(watch, samples, number: int, views: int) -> Records:
    return watch.read(samples.read, [(position, views, 14, 14) for position in range(number)])


def without_views(watch, samples) -> None:
    view = {"depth": np.ones((1, 1)), "poses": np.eye(4)}
    watch.on(samples, "view", lambda *args: view)


@pytest.mark.parametrize("file", one_of(STAGES, "default.yaml"))
def test_pi3_crop_colours_jpeg_and_blur_of_each_view(watch, file):
    samples = pi3_samples(watch, file)
    watch.on(pi3_dataset, "plan_crop")
    watch.on(pi3_dataset, "crop_image", unchanged)
    watch.on(pi3_augment, "jitter", unchanged)
    watch.on(pi3_augment, "jpeg", unchanged)
    watch.on(pi3_augment, "blur")
    watch.on(Image.Image, "resize")
    records = pi3_records(watch, samples, 256, views=2)

    zooms = np.array(records.arguments("plan_crop", 3))
    assert (zooms.min(), zooms.max()) == pytest.approx((0.9, 1), abs=1e-4)
    assert_uniform(stats.beta.cdf((zooms - 0.9) / 0.1, 0.5, 0.5), 0, 1)
    assert zooms.std() == pytest.approx(0.1 / 8**0.5, rel=0.01)
    assert_integers(records.arguments("plan_crop", 4), 0, 15)

    values = np.array([call.args[1:] for call in records.calls("jitter")])
    brightness, contrast, saturation, hue, gamma = values.T
    assert len(values) == 512
    for factors in (brightness, contrast, saturation, gamma):
        assert_uniform(factors, 0.7, 1.3)
    assert_uniform(hue, -0.1, 0.1)
    assert_independent(zooms[::2], zooms[1::2], *values[::2].T, *values[1::2].T)

    counts = [[len(record.calls[name]) for record in records] for name in ("jpeg", "blur")]
    for of_samples in counts:
        assert_share(np.divide(of_samples, 2), 0.5)
        assert set(of_samples) == {0, 1, 2}
    assert_independent(*counts)
    assert_integers(records.arguments("jpeg", 1), 20, 99)
    assert_uniform(records.arguments("blur", 1), 0.25, 1)
    smaller = [(int(28 * ratio),) * 2 for ratio in records.arguments("blur", 1)]
    assert records.arguments("resize", 1)[::2] == smaller
    assert {(20, 100), (0.25, 1)} <= records.bounds("photometric")
    filters = [method.name for method in records.arguments("resize", 2)]
    assert set(filters[::2]) == {"LANCZOS"}
    assert_shares(filters[1::2], {"LANCZOS": 1, "BICUBIC": 1, "BILINEAR": 1})


@pytest.mark.parametrize("file", one_of(STAGES, "default.yaml"))
def test_pi3_sets_are_drawn_by_weight(watch, file):
    samples = pi3_samples(watch, file)
    without_views(watch, samples)
    records = pi3_records(watch, samples, 256, views=2)

    weights = {"tartanair": 8000, "scannet": 20000, "co3d": 10000}
    assert dict(zip(samples.names, samples.weights, strict=True)) == weights
    assert_shares([reader.root.name for reader in records.arguments("view", 0)], weights)
    assert_integers(records.arguments("view", 1)[::2], 0, 7)


@pytest.mark.parametrize(("name", "share"), [("tartanair", 0), ("scannet", 0), ("co3d", 0.5)])
def test_pi3_background_is_masked(watch, name, share):
    samples = pi3_samples(watch, only=name)
    watch.on(samples, "view")
    watch.on(pi3_dataset, "crop_image", unchanged)
    watch.on(pi3_dataset, "photometric", unchanged)
    records = pi3_records(watch, samples, 256, views=2)

    masked = records.arguments("view", 4)
    assert_share(masked, share)
    assert masked[::2] == masked[1::2]
    assert [not depth.all() for depth in records.entries("depth")] == masked[::2]


@pytest.mark.parametrize(
    ("name", "views", "whole", "reach", "spread"),
    [
        ("tartanair", 20, 0, 3, 0),
        ("tartanair", 21, 0.1, 3, 0),
        ("scannet", 16, 0, 30, 0.5),
        ("scannet", 17, 0.1, 30, 0.5),
        ("co3d", 4, 1, None, None),
        ("video", 4, 0.1, 10, 1),  # ours, for the user's sequences
    ],
)
def test_pi3_frames_of_a_sample(watch, name, views, whole, reach, spread):
    samples = pi3_samples(watch, only="co3d" if name == "video" else name)
    if name == "video":
        samples.readers[0].choose = RGBDFolder.choose
    without_views(watch, samples)
    watch.on(sampling, "window_around")
    watch.on(sampling, "spread_out")
    records = pi3_records(watch, samples, 256, views)

    near = Records(record for record in records if record.calls["window_around"])
    far = Records(record for record in records if not record.calls["window_around"])
    assert_share(np.logical_not(records.have("window_around")), whole)
    if far:
        assert all(len(set(frames)) == views for frames in far.entries("frames"))
        assert_uniform(far.entries("frames"), 0, FRAMES - 1)
    if not near:
        return

    assert_share(near.have("spread_out"), spread)
    assert_uniform(near.arguments("window_around", 0), 0, FRAMES - 1)
    places = []
    offsets = []
    for record in near:
        (reference, *_), window = record.calls["window_around"][0]
        first = np.clip(reference - reach * views, 0, FRAMES - 1 - 2 * reach * views)
        assert window.tolist() == list(range(first, first + 2 * reach * views + 1))
        others = list(record.sample["frames"])
        places.append(others.index(reference))
        others.remove(reference)
        assert len(set(others)) == views - 1
        parts = [window] * (views - 1)
        if record.calls["spread_out"]:
            parts = [part for part in np.array_split(window, views) if reference not in part]
        for frame, part in zip(sorted(others), parts, strict=True):
            offsets.append((frame - part[0]) / (len(part) - 1))
    assert_uniform(offsets, 0, 1)
    assert_integers(places, 0, views - 1)  # the views are shuffled


def test_pi3_walk_through_ranked_frames(watch):
    window = config_of(pi3.train).data.vggt_omega.frame_window
    following = lambda frame: frame + np.arange(1, 200)
    walk = lambda position: public.ranked_frames(data.rng(0, position), following, 8, 3, window)
    watch.on(EvenGenerator, "choice")
    records = watch.read(walk, range(256))

    assert_integers([record.sample[0] for record in records], 0, 7)
    assert_shares([len(frames) for frames in records.arguments("choice", 1)], {80: 0.9, 120: 0.1})
    for weights in records.arguments("choice", 2):
        assert np.allclose(weights / weights[0], np.arange(1, len(weights) + 1) ** (3 / 128))


def test_pi3_walk_through_covisible_frames(watch):
    near = lambda frame: (frame + np.arange(1, 5)) % 8
    walk = lambda position: public.covisible_frames(data.rng(0, position), near, [*range(8)], 2)
    first, second = np.array([walk(position) for position in range(128)]).T

    assert_shares(first, dict.fromkeys(range(8), 1))
    assert_shares((second - first) % 8, dict.fromkeys(range(1, 5), 1))


def test_pi3_window_of_a_wide_frame_is_at_either_end_in_a_sixth_of_the_samples():
    """`data.whole_frame` is ours."""
    places = np.ravel([pi3_dataset._place_of(data.rng(0, position)) for position in range(4000)])

    assert np.mean(places == 0) == pytest.approx(1 / 6, abs=0.015)
    assert np.mean(places == 1) == pytest.approx(1 / 6, abs=0.015)
    assert_uniform(places[(places > 0) & (places < 1)], 0, 1)


@pytest.mark.parametrize(("file", "images"), list(zip(STAGES, (64, 64, 24, 48, 24), strict=True)))
def test_pi3_number_of_views_and_size_of_a_step(watch, file, images):
    cfg = config_of(pi3.train, file)
    records = watch.read(lambda step: next(pi3_dataset.plan(cfg, step)), range(128))

    _, views, widths, heights = np.array([record.sample[0] for record in records]).T
    assert_integers(views, 2, 24)
    assert [len(record.sample) for record in records] == (images // views).tolist()
    sizes = [(224, 224)]
    if file not in STAGES[:2]:
        sides = range(14, 1000, 14)
        sizes = [(w, h) for w in sides for h in sides if 100_000 <= w * h <= 255_000]
        sizes = [(w, h) for w, h in sizes if 0.5 <= w / h <= 2]
        assert len(sizes) == 558
        assert_uniform([sizes.index(size) for size in zip(widths, heights, strict=True)], 0, 557)
    assert set(zip(widths, heights, strict=True)) <= set(sizes)
    assert records.bounds("plan") == {(2, 25), (0, len(sizes))}


def test_pi3_a_limited_number_of_sizes_is_drawn_for_each_epoch(watch):
    cfg = config_of(pi3.train, "train_pi3_highres.yaml", "data.num_resolution=4")
    watch.on(sampling, "random_sizes")
    steps = [800 * epoch + step for epoch in range(128) for step in (0, 799)]
    records = watch.read(lambda step: next(pi3_dataset.plan(cfg, step)), steps)

    sizes = np.array([call.result for call in records.calls("random_sizes")])
    width, height = sizes[::2].T
    assert sizes.shape == (256, 4, 2)
    assert np.array_equal(sizes[::2], sizes[1::2])
    assert_uniform(width * height, 100_000, 255_000, rounding=0.05)
    assert_uniform(width / height, 0.5, 2, rounding=0.05)


def pi3x_conditions(watch, views: int, side: int, *words: str) -> Records:
    cfg = config_of(pi3.train, "train_pi3x.yaml", *words)
    read = with_conditions(lambda key, attempt: {"depth": np.ones((views, side, side))}, cfg)
    return watch.read(read, [(position,) for position in range(512)])


def test_pi3x_half_of_the_samples_have_no_conditions(watch):
    uses = pi3x_conditions(watch, 16, 1).entries("uses")

    assert_share([not np.any(list(use.values())) for use in uses], 0.5)


def test_pi3x_views_with_depth_rays_and_poses(watch):
    uses = pi3x_conditions(watch, 4, 1, "conditions.plain=0").entries("uses")

    depths, rays, poses = (
        np.array([use[it] for use in uses]) for it in ("depths", "rays", "poses")
    )
    assert_share(depths.ravel(), 0.3)
    assert_share(rays.ravel(), 0.5)
    assert_share(poses.ravel(), 0.2 * (1 - 0.8**3))  # a single pose is dropped
    assert set(poses.sum(1)) - {4} == {0, 2, 3}
    assert config_of(pi3.train, "train_pi3x.yaml").conditions.poses == 0.2
    assert_independent(*depths.T, *rays.T, poses[:, 0])


def test_pi3x_units_and_noise_of_the_poses(watch):
    watch.on(EvenGenerator, "standard_normal", lambda rng, shape, *args: np.ones(shape))
    records = pi3x_conditions(watch, 2, 1)

    units = np.array(records.entries("units")).T
    assert_uniform(units[0], 0.8, 1.2)
    assert_uniform(units[1], 0.8, 1.2)
    assert_independent(*units)

    first, second = np.array(records.entries("pose_noise"), float).swapaxes(0, 1)
    is_noisy = (second != np.eye(4)).any((1, 2))
    assert (first == np.eye(4)).all()
    assert_share(is_noisy, 0.5)
    turns = [cv2.Rodrigues(pose[:3, :3])[0][0, 0] for pose in second[is_noisy]]
    assert_uniform(second[is_noisy, 0, 3], 0, 0.05)  # the standard deviations
    assert_uniform(np.degrees(turns), 0, 2, rounding=1e-4)


def test_pi3x_depth_is_full_or_sparse_or_has_holes(watch):
    records = pi3x_conditions(watch, 1, 64)

    kinds = [record.values("thinned", (0, 3))[0] for record in records]
    assert_shares(kinds, {0: 1, 1: 1, 2: 1})
    assert records.bounds("thinned") == {(0, 3), (0.01, 0.2), (0, 65)}
    for record, kind in zip(records, kinds, strict=True):
        share = 1
        if kind == 1:
            share = pytest.approx(record.values("thinned", (0.01, 0.2))[0], abs=0.03)
        elif kind == 2:
            share = 1 - np.ptp(record.values("thinned", (0, 65)), axis=1).prod() / 64**2
        assert (record.sample["given_depth"] > 0).mean() == share
    depths = np.array(records.entries("given_depth"))
    assert depths[depths > 0].mean() == pytest.approx(1, abs=1e-4)
    assert depths[depths > 0].std() == pytest.approx(0.01, rel=0.01)


# ------------------------------------------------------------------------------ mvdiff

VIEWS = ("front", "front_right", "right", "back", "left", "front_left")
THREE = {0: 1, 0.5: 1, 1: 1}  # black, grey and white


def mvdiff_records(watch, file: str, *words: str) -> Records:
    """Samples of objects of noise. `pictures` takes name, domains, view, background and place."""
    cfg = config_of(mvdiff.train, file, *words)
    objects = mvdiff_dataset.open_objects(cfg, 224, None, list("01234567"))
    watch.on(objects, "pictures", lambda *args: {})
    assert objects.crop is None
    return watch.read(objects.read, range(256))


@pytest.mark.parametrize(
    ("file", "domains", "backgrounds"),
    [
        ("default.yaml", {("color",): 1, ("normal",): 1}, THREE),
        ("image.yaml", {("color",): 1, ("normal",): 1}, THREE),
        ("joint.yaml", {("normal", "color"): 1}, THREE),
        ("variation.yaml", {("normal", "color"): 1}, {1: 1}),
    ],
)
def test_mvdiff_domains_backgrounds_and_condition_view(watch, file, domains, backgrounds):
    records = mvdiff_records(watch, file)

    colours = np.array(records.arguments("pictures", 3))
    assert_shares(records.arguments("pictures", 1), domains)
    assert_shares(colours[:, 0].tolist(), backgrounds)
    assert (colours == colours[:, :1]).all()
    assert set(records.arguments("pictures", 2)) == {"front"}
    if len(domains) > 1:
        assert_independent(np.ravel(records.entries("is_normal")), colours[:, 0])

    epochs = np.reshape(records.arguments("pictures", 0), (32, 8)).astype(int)
    assert (np.sort(epochs) == range(8)).all()
    assert len(np.unique(epochs, axis=0)) > 30


def test_mvdiff_random_condition_view_and_background(watch):
    records = mvdiff_records(watch, "default.yaml", "data.augment=true", "data.background=random")

    assert_shares(records.arguments("pictures", 2), dict.fromkeys(VIEWS, 1))
    channels = np.array(records.arguments("pictures", 3)).T
    for values in channels:
        assert_uniform(values, 0, 1)
    assert_independent(*channels)


def test_mvdiff_random_crop_reaches_every_offset(watch):
    places = mvdiff_records(watch, "default.yaml").arguments("pictures", 4)
    ramp = np.tile(np.arange(11, dtype=np.uint8), (4, 1))

    for picture in (Image.fromarray(ramp), Image.fromarray(ramp.T)):
        offsets = [resize_view(picture, 4, "random", place)[0, 0] for place in places]
        assert_shares(offsets, dict.fromkeys(range(8), 1))


# ------------------------------------------------------------------------------ all five


@pytest.mark.parametrize("name", ["lbm", "stereo", "moge", "pi3", "mvdiff"])
def test_the_published_recipe_mixes_in_no_other_data(watch, name):
    assert config_of(sys.modules[f"{name}.train"]).data.replay == 0
