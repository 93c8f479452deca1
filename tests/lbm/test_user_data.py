"""lbm/user_data.py: a user's data set class, FILE.py:NAME, in training, evaluation and `check`."""

import json
import pickle
import re
import shutil
import time
from pathlib import Path

import numpy as np
import pytest
import torch
from runs import checkpoint, metrics, run, script
from systems import SYSTEMS

from lbm import eval as evaluation
from lbm import held_out, train
from lbm.dataset import KubricDataset
from lbm.model import Tracker
from lbm.readers import load_tracks
from lbm.tools.data import write_sequence
from lbm.user_data import ClassClips
from lbm.weights import load_model

MY_DATA = '''
import sqlite3
import cv2, numpy as np, torch

class Clips:
    """A wall that slides by. Clips differ in size, length and number of points."""
    def __len__(self):
        return 4

    def __getitem__(self, i):
        rng, count, width = np.random.default_rng(i), 3 + i % 4, 72 + 8 * (i % 4)
        wall = cv2.resize(rng.integers(0, 256, (16, 40, 3), np.uint8), (160, 64))
        start = rng.uniform([14, 4], [width - 4, 60], (3 + 4 * (i % 4), 2))
        tracks = np.stack([start - [2 * t, 0] for t in range(count)]).astype(np.float32)
        visible = np.ones(tracks.shape[:2], bool)
        visible[1:, 0] = False
        video = np.stack([wall[:, 2 * t : 2 * t + width] for t in range(count)])
        return {"video": video, "tracks": tracks, "visible": visible}

class Labelled(Clips):
    def __getitem__(self, i):
        clip = super().__getitem__(i)
        clip["place"] = clip["tracks"] + 0.5
        clip["number"] = np.arange(clip["tracks"].shape[1], dtype=np.int16) + 1
        clip["numbers"] = np.tile(clip["number"], (len(clip["video"]), 1))
        clip["camera"] = np.eye(3)  # the first clip has 3 frames and 3 points
        return {key: torch.from_numpy(value) for key, value in clip.items()} | {"caption": "a wall"}

class Others(Clips):
    def __getitem__(self, i):
        return super().__getitem__(i + 4)

class InDatabase(Clips):
    def __init__(self):
        self.database = sqlite3.connect(":memory:")

    def __getitem__(self, i):
        (number,) = self.database.execute("SELECT ?", (int(i),)).fetchone()
        return super().__getitem__(number)

class Million(Clips):
    def __len__(self):
        return 10**6

class WithDepth(Clips):
    def __getitem__(self, i):
        clip = super().__getitem__(i)
        return clip | {"video": np.concatenate([clip["video"], ~clip["video"][..., :1]], -1)}

def changed(change):
    return [clip | change(i, clip) for i, clip in enumerate(map(Clips().__getitem__, range(4)))]

Missing = changed(lambda i, clip: {"visible": None})
ChannelsFirst = changed(lambda i, clip: {"video": clip["video"].transpose(0, 3, 1, 2)})
Unit = changed(lambda i, clip: {"video": clip["video"] / 255})
Short = changed(lambda i, clip: {"tracks": clip["tracks"][1:]})
Fractions = changed(lambda i, clip: {"tracks": clip["tracks"] / 100})
Likelihood = changed(lambda i, clip: {"visible": 0.9 * clip["visible"]})
Queries = changed(lambda i, clip: {"queries": clip["tracks"][0]})
OneOff = changed(lambda i, clip: {"part": np.zeros(clip["tracks"].shape[1] + (i == 2))})
Halves = changed(lambda i, clip: {"tracks": clip["tracks"] + 0.5, "pixel_center": 0.5})
Coco = changed(lambda i, clip: {"visible": (1 + clip["visible"]) * (np.arange(3 + 4 * i) != 1)})
Known = changed(lambda i, clip: {"known": np.tri(*clip["visible"].shape) > 0})
Valid = changed(lambda i, clip: {"valid_mask": np.tri(*clip["visible"].shape) > 0})
Shifted = changed(lambda i, clip: {"tracks": clip["tracks"] + [0, 20]})
'''


SMALL = SYSTEMS["lbm"].options | {"model.embed_dim": 32, "data.augment": "true", "batch_size": 2}
SMALL |= {"workers": 0, "log_every": 1, "vis_every": 0, "max_steps": 2, "data.check": "false"}


@pytest.fixture(scope="module")
def mine(tmp_path_factory) -> Path:
    """The user's file. Beside it, `files` and `others` have Clips and Others in Kubric's layout."""
    path = tmp_path_factory.mktemp("own_class") / "my_data.py"
    path.write_text(MY_DATA)
    names = {}
    exec(MY_DATA, names)
    for folder, name in (("files", "Clips"), ("others", "Others")):
        for i in range(4):
            video, tracks, visible = names[name]()[i].values()
            truth = tracks + np.float32(0.5), visible, np.ones_like(visible)
            write_sequence(path.with_name(folder) / str(i), video, *truth)
    return path


def words(root, workspace, **options) -> list[str]:
    options = {key.replace("__", "."): value for key, value in options.items()}
    options = SMALL | {"data.root": root, "workspace": workspace} | options
    given = (f"{key}={value}" for key, value in options.items())
    return ["lbm/train.py", "--config", "lbm/configs/tiny.yaml", *given]


def logged(workspace: Path, key: str = "loss/loss") -> list[float]:
    return [row[key] for row in metrics(workspace).values() if key in row]


@pytest.mark.expensive
def test_a_class_trains_validates_and_resumes_as_its_files_do(mine, tmp_path, request):
    source = Path(shutil.copy(mine, tmp_path))
    files, clips = mine.with_name("files"), f"{source}:Clips"
    both = {"max_steps": 3, "validate_every": 3, "val__videos": 2, "val__drawn": 1}
    output = script(*words(clips, tmp_path / "class", val__root=clips, **both), code=2)
    assert "4 of 4 validation samples" in output
    request.getfixturevalue("copies_allowed")
    copied = shutil.copytree(files, tmp_path / "copied")
    script(*words(files, tmp_path / "files", val__root=copied, **both))
    command = words(clips, tmp_path / "class", val__root=f"{mine}:Clips", **both)
    script(*command, "max_steps=1", "data.check=true")
    script(*command, "workers=2")
    assert len(logged(tmp_path / "class")) == 3
    assert logged(tmp_path / "class") == logged(tmp_path / "files")
    assert logged(tmp_path / "class", "val/error")[-1] == logged(tmp_path / "files", "val/error")[0]

    source.write_text("raise SystemExit('imported')")  # using the run does not import the file
    options = "--checkpoint", tmp_path / "class", "--out", tmp_path / "tracks", "--grid", 2
    script("lbm/infer.py", files / "0/frames", *options)


@pytest.mark.expensive
def test_eval_scores_clips_as_it_scores_their_tapvid_file(mine, tmp_path):
    videos = {}
    for name in "0123":
        truth = np.load(mine.with_name("files") / name / f"{name}.npy", allow_pickle=True).item()
        video = KubricDataset(mine.with_name("files")).beginning(name, 99)[0]
        points = truth["coords"] / video.shape[2:0:-1]
        videos[name] = {"video": video, "points": points, "occluded": truth["visibility"]}
    (tmp_path / "mine.pkl").write_bytes(pickle.dumps(videos))
    found = []
    for root in (tmp_path / "mine.pkl", mine.with_name("files"), f"{mine}:Clips"):
        options = "--checkpoint small --limit 2 --memory_size 2 --out".split()
        script("lbm/eval.py", "--data", root, *options, tmp_path / "scores.json")
        found.append(json.loads((tmp_path / "scores.json").read_text())["small"]["per_video"])
    assert found[0] == found[1] == found[2] and len(found[0]) == 2 and found[0][1]["aj"] > 10


@pytest.mark.expensive
def test_eval_names_unreadable_clips_and_needs_one_that_is_not(mine, tmp_path):
    root = shutil.copytree(mine.with_name("files"), tmp_path / "files")
    (root / "0/frames/001.png").unlink()
    command = "lbm/eval.py", "--checkpoint", "small", "--data", root, "--no_check", "--limit"
    output = script(*command, 2)
    assert "skipped clip 0: " in output and "1 video (0 with no" in output
    script(*command, 1, code=2)


@pytest.mark.slow
def test_two_ranks_train_and_validate_on_a_class_as_on_its_files(mine, tmp_path):
    held_out = {"files": mine.with_name("others"), "class": f"{mine}:Others"}
    for name, root in {"files": mine.with_name("files"), "class": f"{mine}:Clips"}.items():
        options = {"val__root": held_out[name], "val__drawn": 0, "batch_size": 1}
        run(*words(root, tmp_path / name, **options), ranks=2)
    for key in ("loss/loss", "val/error"):
        assert logged(tmp_path / "class", key) == logged(tmp_path / "files", key) != []


@pytest.mark.parametrize("augment", [False, True])
def test_further_keys_follow_the_points_and_change_nothing_else(mine, augment):
    options = {"size": (64, 64), "frames": 3, "points": 8, "augment": augment, "aug_scale": 0.1}
    labelled = KubricDataset(f"{mine}:Labelled", **options)
    bare = KubricDataset(f"{mine}:Clips", **options)
    for position in range(8):
        sample = labelled.read(position)
        for key, value in bare.read(position).items():
            assert np.array_equal(sample[key], value), key
        valid = sample["valid"]
        assert sample["number"].dtype == np.int16 and np.array_equal(sample["number"] > 0, valid)
        assert np.array_equal(sample["numbers"], np.tile(sample["number"], (3, 1)))
        assert np.array_equal(sample["camera"], np.eye(3)) and sample["caption"] == "a wall"
        for place, track in zip(sample["place"], sample["tracks"], strict=True):
            for axis in range(2):  # in each frame, the augmentation scales and shifts an axis
                given, moved = place[valid, axis], track[valid, axis]
                line = np.polynomial.Polynomial.fit(given, moved, min(1, valid.sum() - 1))
                np.testing.assert_allclose(line(given), moved, atol=1e-3)
    labelled.set_epoch(0)
    assert labelled[1]["video"].shape == (3, 3, 64, 64) and labelled[1]["place"].shape == (3, 8, 2)


def test_further_keys_follow_the_choice_of_frames(mine):
    dataset = KubricDataset(f"{mine}:Labelled", size=(64, 64), frames=2, points=20)
    whole = dataset.beginning("3", 6)[1]
    starts = set()
    for seed in range(12):
        sample = dataset.sample("3", np.random.default_rng(seed))
        points = sample["number"][sample["valid"]] - 1
        place = sample["place"][:, sample["valid"]]
        fits = [t for t in range(5) if np.array_equal(whole[t : t + 2, points], place)]
        assert len(fits) == 1
        starts.add(fits[0])
    assert len(starts) > 2


@pytest.mark.parametrize("query_mode", ["first", "strided"])
def test_held_out_samples_have_the_further_keys(mine, query_mode):
    _, samples = held_out.rank_share(f"{mine}:Labelled", "davis", query_mode, None)
    name, sample = list(samples)[3]
    assert name == "3" and sample["caption"] == "a wall"
    assert len(sample["number"]) == {"first": 15, "strided": 29}[query_mode]
    np.testing.assert_allclose(sample["place"] * 256 / (96, 64), sample["tracks"], atol=1e-3)


@pytest.mark.expensive
@pytest.mark.usefixtures("copies_allowed")
def test_replay_and_val_keep_take_classes_and_the_loss_gets_every_key(mine, tmp_path, monkeypatch):
    batches = []

    def total_loss(out, batch, *rest, real=train.total_loss):
        batches.append(batch)
        return real(out, batch, *rest)

    monkeypatch.setattr("lbm.loss.total_loss", total_loss)
    options = {"data__replay": 0.5, "data__replay_from": f"{mine}:Labelled", "max_steps": 3}
    options |= {"val__root": f"{mine}:Clips", "val__videos": 1, "val__drawn": 0}
    options |= {"val__keep": f"{shutil.copy(mine, tmp_path)}:Labelled", "val__first": "true"}
    output = script(*words(mine.with_name("files"), tmp_path, **options))
    assert f"'number' of {mine}:Labelled" in output and "reference AJ" in output
    assert json.loads((tmp_path / "progress.json").read_text())["count"]["reference"] == 4
    sets = [name for batch in batches for name in batch["set"]]
    assert set(sets) == {"own", "replay"}
    for batch in batches:
        assert batch["has_number"].tolist() == [it == "replay" for it in batch["set"]]
        has_numbers = batch["valid"] & batch["has_number"][:, None]
        assert torch.equal(batch["numbers"][:, 0] > 0, has_numbers)
        for name, path in zip(batch["set"], batch["path"], strict=True):
            assert (f"{mine}:Labelled[" in path) == (name == "replay")


@pytest.mark.parametrize(
    ("name", "fault"),
    [
        ("Missing", r"\[0\]: 'visible'"),
        ("ChannelsFirst", r"\[0\]: 'video' is channels-first"),
        ("Unit", r"\[0\]: 'video' .*0..255"),
        ("Short", r"\[0\]: 'tracks' .*\(2, 3, 2\)"),
        ("Fractions", r"\[0\]: 'tracks' .*pixels"),
        ("Likelihood", r"\[0\]: 'visible'"),
        ("Queries", r"\[0\]: 'queries'"),
        ("OneOff", r"\[2\]: 'part' .*\(12,\).*\(11,\)"),
    ],
)
def test_mistakes_end_in_one_line_before_the_first_step(mine, tmp_path, name, fault):
    output = script(*words(f"{mine}:{name}", tmp_path), code=2)
    assert re.search(f"^error: .*my_data.py:{name}{fault}", output, re.MULTILINE)
    assert not (tmp_path / "metrics.jsonl").exists()


def test_pixel_centres_and_flags(mine):
    """The first clip has three points, of which the first is hidden after frame 0."""
    read = lambda name: ClassClips(f"{mine}:{name}").open("0")
    coords, *_ = load_tracks(mine.with_name("files") / "0")
    assert np.array_equal([read("Halves").coords, read("Clips").coords], [coords, coords])
    assert read("Coco").hidden.tolist() == [[0, 1, 1], [1, 1, 1], [0, 0, 0]]
    assert read("Coco").known.tolist() == [[1, 1, 1], [0, 0, 0], [1, 1, 1]]
    for name in ("Known", "Valid"):
        assert read(name).hidden.tolist() == [[0, 1, 1], [1, 0, 0], [1, 1, 0]]
        assert read(name).known.tolist() == [[1, 1, 1], [0, 1, 1], [0, 0, 1]]


def test_held_out_clips_hide_what_is_outside_and_keep_a_fourth_channel(mine):
    *_, (_, sample) = held_out.rank_share(f"{mine}:Shifted", "davis", "first", None)[1]
    rows = load_tracks(mine.with_name("files") / "3")[0][:, 0, 1] + 20
    assert sample["queries"][:, 1] == pytest.approx(rows[rows < 64] * 256 / 64)
    _, sample = next(held_out.rank_share(f"{mine}:WithDepth", "davis", "first", 1, 4)[1])
    assert np.abs(255 - sample["video"][..., 0].astype(int) - sample["video"][..., 3]).max() <= 2


@pytest.mark.expensive
def test_the_data_tool_checks_a_class_and_refuses_what_is_for_files(mine, tmp_path):
    options = ["--out", tmp_path / "check.png", "--workers", 1, "data.frames=4"]
    options += ["model.input_size=[64,64]", "--exclude", tmp_path / "bad.txt"]
    output = script("lbm/tools/data.py", "check", f"{mine}:Clips", *options, code=1)
    assert f"{mine}:Clips[0]: data.frames is 4, but it has only 3" in output
    assert "1 problem in 4 sequences" in output and (tmp_path / "check.png").exists()
    assert list(KubricDataset(f"{mine}:Clips", exclude=tmp_path / "bad.txt").names) == list("123")
    for command in (["prepare"], ["index"], ["pack", tmp_path], ["convert", tmp_path]):
        output = script("lbm/tools/data.py", command[0], f"{mine}:Clips", *command[1:], code=2)
        assert command[0] in output and "my_data.py:Clips" in output


def test_a_class_that_is_bound_to_its_thread_is_scored(mine):
    scored = evaluation.score(evaluation.baselines.still, f"{mine}:InDatabase", "davis")
    assert len(scored.samples) == 4


@pytest.mark.expensive
def test_a_million_clips_open_at_once(mine):
    start = time.process_time()
    dataset = KubricDataset(f"{mine}:Million", size=(64, 64), frames=2, check=True)
    assert dataset.read(0)["valid"].any() and "(8 of 1000000 checked)" in str(dataset)
    scored = evaluation.score(evaluation.baselines.still, dataset.root, "davis", limit=2)
    assert len(scored.samples) == 2
    assert time.process_time() - start < 30  # reading all would take minutes


@pytest.mark.expensive
@pytest.mark.usefixtures("copies_allowed")
def test_a_fourth_channel(mine, tmp_path):
    clips = f"{mine}:WithDepth"
    options = {"val__videos": 1, "model__in_channels": 4, "vis_every": 2}
    options["val__root"] = f"{shutil.copy(mine, tmp_path)}:WithDepth"
    script(*words(clips, tmp_path / "run", **options))
    stem = checkpoint(tmp_path / "run", 2)["model"]["backbone.layer1.0.weight"]
    assert stem.shape[1] == 4 and logged(tmp_path / "run", "val/error")[0] > 0
    output = script(*words(mine.with_name("files"), tmp_path / "files", **options), code=2)
    assert "in_channels" in output.splitlines()[-1]

    # Each checkpoint gets the channels that it takes
    both = "lbm/eval.py", "--checkpoint", "small", tmp_path / "run", "--no_check", "--limit", 1
    assert "run - small" in script(*both, "--data", options["val__root"])
    output = script(*both, "--data", mine.with_name("files"), code=2)
    assert "in_channels" in output and "weights:" not in output

    # Weights for RGB compute the same at first
    frame = torch.randint(256, (4, 32, 32), dtype=torch.uint8)
    found = []
    for channels in (3, 4):
        model = load_model("small", in_channels=channels)
        found.append(Tracker(model, [[9, 9]], frame[:channels]).token)
    torch.testing.assert_close(*found, atol=1e-4, rtol=1e-4)
