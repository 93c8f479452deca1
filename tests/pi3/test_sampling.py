"""pi3/sampling.py: which frames, how many views and which image size a step draws."""

import itertools

import numpy as np
import pytest
import street
from pi3_drone import SIZE, as_class, as_folder, drawn, flight, poses_at
from pi3_runs import own
from repetitions import long_only
from scipy.sparse.csgraph import connected_components
from scipy.spatial.transform import Rotation

from common import config
from pi3 import sampling
from pi3.dataset import Mixture, open_data, plan
from pi3.options import DEFAULTS, parse


def test_frame_strategies():
    for name in ("tartanair", "scannet", "co3d", "video"):
        choose = getattr(sampling, f"{name}_frames")
        for n, count, seed in itertools.product((2, 5, 40, 3000), (2, 6, 24), range(20)):
            frames = choose(np.random.default_rng(seed), n, count)
            assert len(frames) == count and frames.min() >= 0 and frames.max() < n
    assert sampling.window_around(2, 100, 10).tolist() == list(range(21))
    assert sampling.window_around(99, 100, 10).tolist() == list(range(79, 100))
    assert sampling.window_around(2, 7, 10).tolist() == list(range(7))
    window = np.arange(100, 180)
    spread = sampling.spread_out(np.random.default_rng(0), 117, window, 8)
    assert [frame // 10 for frame in spread] == [10, 12, 13, 14, 15, 16, 17]  # not 117's own part
    assert len(sampling.spread_out(np.random.default_rng(0), 3, np.arange(5), 6)) == 5


def keys_of(words: dict, first: int, last: int) -> list[list[tuple]]:
    cfg = config.read(DEFAULTS)
    for key, value in words.items():
        section, _, name = key.rpartition(".")
        (cfg[section] if section else cfg)[name] = value
    return list(itertools.islice(plan(cfg, first), (last - first) * cfg.accumulation))


@pytest.mark.expensive
def test_batches_follow_from_seed_and_step():
    options = {"data.resolution": None, "batch_size": 64}
    steps = keys_of(options, 0, 150)
    assert steps[140:] == keys_of(options, 140, 150)
    assert steps[0] != keys_of(options | {"seed": 1}, 0, 1)[0]
    views = [step[0][1] for step in steps]
    assert set(views) == set(range(2, 25)) and len({step[0][2:] for step in steps}) > 100
    for step in steps:
        assert len({key[1:] for key in step}) == 1
        assert len(step) == 64 // step[0][1]
    capped = keys_of(options | {"batch_size": 6}, 0, 100)
    assert max(step[0][1] for step in capped) == 6
    few = keys_of(options | {"data.num_resolution": 3, "iters_per_epoch": 50}, 0, 100)
    epochs = [{step[0][2:] for step in few[:50]}, {step[0][2:] for step in few[50:]}]
    assert len(epochs[0]) == len(epochs[1]) == 3 and epochs[0] != epochs[1]


def test_wrong_ranges_are_named():
    with pytest.raises(ValueError, match="batch_size"):
        open_data(parse(["data.image_num_range=[4,24]", "batch_size=3"]))
    with pytest.raises(ValueError, match="2 views"):
        open_data(parse(["data.image_num_range=[1,4]"]))
    none = {"data.resolution": None, "data.pixel_count_range": [10, 20]}
    with pytest.raises(ValueError, match="pixel_count_range"):
        keys_of(none, 0, 1)
    with pytest.raises(ValueError, match="num_resolution 9"):
        sampling.random_sizes(0, 9, (100_000, 101_000), (1.0, 1.01))


def test_the_world_size_does_not_change_the_samples(monkeypatch):
    alone = keys_of({"accumulation": 4}, 0, 8)
    monkeypatch.setattr("common.dist.world_size", lambda: 2)
    shared = keys_of({"accumulation": 2}, 0, 8)
    monkeypatch.setattr("common.dist.rank", lambda: 1)
    shared += keys_of({"accumulation": 2}, 0, 8)
    chain = itertools.chain.from_iterable
    assert sorted(chain(alone)) == sorted(chain(shared))


def frames_of(samples: Mixture) -> list[list[int]]:
    return [list(sample["frames"]) for sample in drawn(samples)]


def is_connected(poses) -> bool:
    """Whether the drone's views cover one piece of ground."""
    places = np.asarray(poses)[:, :2, 3]
    return connected_components((np.abs(places[:, None] - places) < SIZE).all(-1))[0] == 1


@pytest.mark.expensive
@pytest.mark.parametrize("lines, photos", [(1, 100), (4, 30)])
@pytest.mark.parametrize("source", ["folder", *long_only("class")])
def test_the_views_of_a_drone_are_connected(tmp_path, source, lines, photos):
    root = (as_class if source == "class" else as_folder)(tmp_path, flight(lines, photos))
    for views in (2, 8):
        found = [sample["poses"] for sample in drawn(own(root)[1], views, 8)]
        assert all(map(is_connected, found))
        assert all(len(np.unique(poses, axis=0)) == views for poses in found)


@pytest.mark.expensive
def test_views_stay_connected_across_empty_frames_and_lost_poses(tmp_path):
    poses = flight(1, 100)
    folder = as_folder(tmp_path / "folder", poses, empty=range(0, 100, 8))
    poses[4::8] = np.nan
    for root in (folder, as_class(tmp_path, poses)):
        assert all(is_connected(sample["poses"]) for sample in drawn(own(root)[1], count=30))


@pytest.mark.expensive
def test_an_orbit_keeps_its_wide_baselines(tmp_path):
    poses = poses_at(np.zeros(72))
    poses[:, :3, :3] = Rotation.from_rotvec(np.outer(range(72), (0, np.pi / 36, 0))).as_matrix()
    poses[:, :3, 3] = -4 * poses[:, :3, 2]
    square = np.square(street.pinhole(*SIZE, focal=1)).sum(-1)
    root = 16 - 15 * square
    ball = np.where(root > 0, (4 - np.sqrt(root.clip(0))) / square, 0)  # of radius 1
    _, samples, _ = own(as_folder(tmp_path, poses, ball))
    assert frames_of(samples) == frames_of(Mixture(samples.readers, [1.0], samples.seed))


@pytest.mark.expensive
def test_validation_keeps_its_samples(tmp_path):
    _, _, held_out = own(as_folder(tmp_path, flight(1, 60), empty=range(20, 26)))
    assert frames_of(held_out) == frames_of(Mixture(held_out.readers, [1.0], augment=False))
    assert not all(is_connected(sample["poses"]) for sample in drawn(held_out))
