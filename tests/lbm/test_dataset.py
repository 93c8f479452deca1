"""lbm/dataset.py: what a sample holds, and what happens to broken sequences."""

import itertools
import re
import shutil
from pathlib import Path

import cv2
import numpy as np
import pytest
from lbm_clips import FRAMES, OPTIONS, POINTS, SIDE, Intruder, content, same, save, write_kubric
from lbm_clips import two as two
from remember import remembered
from runs import ROOT

from common import config, data
from common.files.images import read_image, write_image
from lbm import agreement, dataset
from lbm.dataset import KubricDataset, open_data, training_data
from lbm.tools.check import check as check_sequences
from lbm.tools.data import write_sequence


@pytest.fixture(scope="session")
def kubric(tmp_path_factory):
    root = tmp_path_factory.mktemp("kubric")
    for i in range(5):
        write_kubric(root / f"{i:04d}", i)
    return root


def test_a_sample_has_the_documented_keys_and_visible_queries(kubric):
    clips = KubricDataset(kubric, seed=1, **OPTIONS)
    assert len(clips) == 5 and list(clips.names) == [f"{i:04d}" for i in range(5)]
    sample = clips.read(3)
    kinds = {"video": (np.uint8, (FRAMES, 96, 128, 3)), "tracks": (np.float32, (FRAMES, 64, 2))}
    kinds |= {"visible": (bool, (FRAMES, 64)), "known": (bool, (FRAMES, 64))}
    kinds |= {"queries": (np.float32, (64, 3)), "valid": (bool, (64,))}
    assert {key: (value.dtype, value.shape) for key, value in sample.items()} == kinds
    n = sample["valid"].sum()
    assert 16 <= n <= 64 and sample["valid"][:n].all()
    assert not any(part[:, n:].any() for part in (sample["tracks"], sample["visible"]))
    assert not sample["queries"][n:].any()
    assert sample["visible"][0, :n].all()
    inside = ((sample["tracks"] >= 0) & (sample["tracks"] < (128, 96))).all(-1)
    assert not (sample["visible"] & ~inside).any()
    times = sample["queries"][:n, 0].astype(int)
    assert np.array_equal(sample["queries"][:n, 1:], sample["tracks"][times, np.arange(n)])
    assert sample["visible"][times, np.arange(n)].all() and not times[n // 4 :].any()


def test_without_augmentation_frames_are_resized_and_their_middle_is_cut(kubric):
    """Frames of 160 x 160, a crop of 128 x 96: all of the width, and the middle of the height."""
    clips = KubricDataset(kubric, **OPTIONS, resize=True, augment=False)
    sample = clips.sample("0002", data.rng(0, 0))
    frame = read_image(kubric / "0002" / "frames" / "004.png")
    frame = cv2.resize(frame, (128, 128), interpolation=cv2.INTER_AREA)
    assert np.array_equal(sample["video"][4], frame[16:112])
    coords = content(kubric / "0002")["coords"].astype(np.float32).swapaxes(0, 1)
    coords = coords * np.float32(128 / SIDE) - np.float32([0, 16])
    inside = ((coords >= 0) & (coords < (128, 96))).all(-1)
    seen = ~content(kubric / "0002")["visibility"].T & inside
    chosen = np.flatnonzero(seen[0])[:64]
    n = sample["valid"].sum()
    assert n == len(chosen) and np.allclose(sample["tracks"][:, :n], coords[:, chosen], atol=1e-4)
    assert np.array_equal(sample["visible"][:, :n], seen[:, chosen])


@pytest.mark.expensive
def test_a_few_points_are_enough(two):
    """Crops that show none of them are no fault of the files."""
    truth = content(two / "0000")
    few = {key: truth[key][:2] for key in ("coords", "visibility")}
    few["visibility"][:] = False
    save(two / "0000", few)
    clips = KubricDataset(two, **OPTIONS)
    counts = [clips.sample("0000", data.rng(0, p))["valid"].sum() for p in range(30)]
    assert max(counts) == 2 and np.mean(counts) > 1


@pytest.mark.expensive
def test_samples_are_functions_of_seed_and_position(kubric):
    first, second = (KubricDataset(kubric, seed=5, **OPTIONS) for _ in range(2))
    samples = [first.read(p) for p in range(6)]
    assert all(same(sample, second.read(p)) for p, sample in reversed(list(enumerate(samples))))
    assert not any(same(samples[0], samples[p]) for p in range(1, 6))
    assert not same(samples[0], KubricDataset(kubric, seed=6, **OPTIONS).read(0))
    assert not same(samples[0], first.read(5 * 1000))  # another epoch


def test_an_epoch_visits_each_sequence_once(kubric, monkeypatch):
    clips = KubricDataset(kubric, seed=2, **OPTIONS)
    monkeypatch.setattr(clips, "sample", lambda name, rng: name)
    epochs = [[clips.read(p) for p in range(e * 5, e * 5 + 5)] for e in range(6)]
    assert all(sorted(epoch) == list(clips.names) for epoch in epochs)
    assert len(set(map(tuple, epochs))) > 1
    for position, attempt in itertools.product(range(5), range(1, 5)):
        assert clips.read(position, attempt) != clips.read(position)


def test_a_quarter_of_the_queries_lie_in_any_visible_frame():
    rng = np.random.default_rng(0)
    visible = rng.random((10, 4000)) < 0.4
    visible[rng.integers(0, 10, 4000), np.arange(4000)] = True
    tracks = rng.random((10, 4000, 2)).astype(np.float32)
    times = dataset.sample_queries(tracks, visible, rng)[:, 0].astype(int)
    assert visible[times, np.arange(4000)].all()
    assert np.array_equal(times[1000:], visible.argmax(0)[1000:])
    # Which of its visible frames each point took
    rank = (np.cumsum(visible, 0)[times, np.arange(4000)] - 1)[:1000]
    count = visible.sum(0)[:1000]
    assert abs((rank / (count - 1).clip(1))[count > 1].mean() - 0.5) < 0.05
    assert (rank[count == 3] == 1).mean() > 0.2


def test_a_stride_skips_frames_and_tracks_alike(tmp_path, monkeypatch):
    times = np.arange(9)
    video = np.uint8(10 * times[:, None, None, None] + np.zeros((64, 64, 3)))
    known = times[:, None] == times  # point n is labelled in frame n
    tracks = np.full((9, 9, 2), 32, np.float32)
    write_sequence(tmp_path / "clip", video, tracks, known | True, known | (times[:, None] < 4))
    monkeypatch.setattr("lbm.dataset.photometric", lambda *_: None)
    clips = KubricDataset(tmp_path, size=(64, 64), frames=3, aug_scale=0.1, max_stride=9)
    strides = set()
    for sample in map(clips.read, range(30)):
        frames = sample["video"][:, 32, 32, 0] // 10
        assert (sample["known"].sum(1) <= 1).tolist() == (frames >= 4).tolist() or frames[0] >= 4
        strides.add((frames[1] - frames[0], frames[2] - frames[1]))
    assert strides == {(1, 1), (2, 2), (3, 3), (4, 4)}


# ------------------------------------------------------------------------------ broken files

FRAME, NONE = "frames/003.png", np.zeros((POINTS, FRAMES), bool)  # a picture, and no point hidden


# {what is broken: (file, what `damage` makes of it, what the message must say)}
BREAKS = {
    "short png": (FRAME, 0.5, "003.png"),
    "no png": (FRAME, b"not a picture", "003.png"),
    "missing frame": ("frames/007.png", None, "7 frames.*8"),
    "frame size": (FRAME, np.zeros((SIDE, SIDE - 8, 3), np.uint8), "differs in size"),
    "foreign class": ("0001.npy", {"coords": Intruder("marker")}, "0001.npy.*system"),
    "short npy": ("0001.npy", 0.9, "0001.npy"),
    "npz": ("0001.npz", b"PK\3\4 and no more", "0001.npz"),
    "keys": ("0001.npy", {"tracks": NONE}, "0001.npy.*coords"),
    "shape": ("0001.npy", {"coords": np.zeros((*NONE.shape, 3)), "visibility": NONE}, "120, 8, 3"),
    "swapped axes": ("0001.npy", {"visibility": NONE.T}, r"0001.npy.*\(8, 120\)"),
    "no dict": ("0001.npy", np.zeros((*NONE.shape, 2), np.float32), "0001.npy.*dict"),
    "all hidden": ("0001.npy", {"visibility": ~NONE}, "0001: no point"),
}


CHECK_ONCE = remembered(agreement.check)  # for the sequence that stays whole


def damage(path: Path, given) -> None:
    """Cut a file to this share of it, remove it, or write something else."""
    if given is None:
        path.unlink()
    elif isinstance(given, float):
        path.write_bytes(path.read_bytes()[: int(given * path.stat().st_size)])
    elif isinstance(given, bytes):
        path.write_bytes(given)
    elif path.suffix == ".png":
        write_image(path, given)
    elif isinstance(given, dict) and given.keys() == {"visibility"}:
        save(path.parent, content(path.parent) | given)
    else:
        save(path.parent, given)


@pytest.mark.expensive
@pytest.mark.parametrize("fault", BREAKS)
def test_broken_sequences_are_named_and_replaced(two, tmp_path, monkeypatch, fault):
    name, given, message = BREAKS[fault]
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(agreement, "check", CHECK_ONCE)
    damage(two / "0001" / name, given)
    if name == "0001.npz":  # which is read if it is the only file
        (two / "0001/0001.npy").unlink()
    clips = KubricDataset(two, **OPTIONS)
    with pytest.raises((ValueError, OSError), match=f"(?s){two}.*{message}"):
        clips.sample("0001", data.rng(0, 0))
    position = next(p for p in range(2) if data.epoch_item(0, p, 2) == 1)
    sample = data.Guarded(clips.read)[position]
    assert sample["valid"].sum() >= 16 and len(sample["bad"]) >= 1 and "0001" in sample["bad"][0]
    bad = check_sequences(clips, tmp_path / "sheet.png")
    assert len(bad) == 1 and "0001" in bad[0] and (tmp_path / "sheet.png").exists()
    assert not (tmp_path / "marker").exists()


def test_missing_and_empty_roots(tmp_path):
    with pytest.raises(FileNotFoundError, match="nowhere"):
        KubricDataset(tmp_path / "nowhere")
    with pytest.raises(ValueError, match=re.escape(str(tmp_path))):
        KubricDataset(tmp_path)
    (tmp_path / "photos").mkdir()
    with pytest.raises(ValueError, match=r"photos/photos\.npy"):
        KubricDataset(tmp_path)


@pytest.mark.parametrize("has_own_clips", [False, True])
def test_training_replays_the_folder_that_convert_writes(has_own_clips, tmp_path):
    """Stored runs have replayed a folder's own clips, so these take priority."""
    clips = ROOT / "tests/released/data/lbm/movi_f"
    shutil.copytree(clips, tmp_path / "kubric")
    if has_own_clips:
        shutil.copytree(clips / "0000", tmp_path / "0000")
    cfg = config.read(ROOT / "lbm/configs/default.yaml")
    cfg.data.update(root=str(clips), frames=2, check=False, replay=0.5, replay_from=str(tmp_path))
    replayed = training_data(open_data(cfg), cfg).replay
    assert Path(replayed.root) == (tmp_path if has_own_clips else tmp_path / "kubric")
