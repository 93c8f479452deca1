"""lbm/infer.py and inference/: query points, tracking backwards, CSV files and damaged frames."""

import csv
import errno
import os
import shutil
import sys
from argparse import Namespace
from types import SimpleNamespace
from unittest.mock import Mock

import cv2
import invariances
import numpy as np
import pytest
from evaluations import SHAPES
from invariances import CHANGES
from repetitions import one_of
from runs import ROOT, run, script
from videos import make_video

from common import config
from common.files.images import read_image, write_image
from common.files.video import VideoReader, read_video
from lbm import baselines, infer
from lbm.inference.results import Results, write_labels
from lbm.inference.video import Video
from lbm.tools._source import open_source
from lbm.weights import load_model

FRAMES = [read_image(path)[:96, :128] for path in sorted((ROOT / "demo/clip").iterdir())[:4]]
QUERIES = np.float32([[0, 20.5, 30], [3, 64, 48.25], [2, 100, 70]])


@pytest.fixture
def words(tmp_path) -> list:
    for number, frame in enumerate(FRAMES):
        write_image(tmp_path / f"frames/{number}.png", frame)
    np.save(tmp_path / "points.npy", QUERIES)
    options = ["--checkpoint", "small", "--points", tmp_path / "points.npy", "--out", tmp_path]
    return ["lbm/infer.py", tmp_path / "frames", *options]


@pytest.mark.expensive
def test_backward_is_forward_on_the_reversed_video(words, tmp_path):
    model = load_model("small")
    forward = model.infer(FRAMES, QUERIES)
    mirrored = np.float32([[0, 64, 48.25], [1, 100, 70]])
    reverse = model.infer(FRAMES[::-1], mirrored)
    both = model.infer(iter(FRAMES), QUERIES, backward=True)
    for name in ("tracks", "visible", "uncertainty"):
        expected = forward[name].copy()
        expected[:3, 1] = reverse[name][::-1][:3, 0]
        expected[:2, 2] = reverse[name][::-1][:2, 1]
        assert np.array_equal(both[name], expected), name

    script(*words, "--backward", "--refine", "--csv")
    stored = np.load(tmp_path / "tracks.npz")
    finer = baselines.refine(FRAMES[::-1], mirrored, reverse["tracks"])[::-1]
    np.testing.assert_allclose(stored["tracks"][:3, 1], finer[:3, 0], atol=1e-3)
    assert np.array_equal(stored["visible"], both["visible"])
    table = np.loadtxt(tmp_path / "tracks.csv", delimiter=",", skiprows=1).reshape(4, 3, 5)
    assert table[2, 1, :2].tolist() == [2, 1]
    np.testing.assert_allclose(table[..., 2:4], stored["tracks"], atol=1e-4)
    assert np.array_equal(table[..., 4], stored["visible"])


@pytest.mark.expensive
def test_backward_on_a_gpu(words, tmp_path):
    run(*words, "--backward", gpu="h100")
    assert np.isfinite(np.load(tmp_path / "tracks.npz")["tracks"]).all()


@pytest.mark.expensive
def test_csv_has_no_rows_before_a_query_and_overwrites_no_input(words, tmp_path):
    script(*words, "--csv", "--grid", 3)
    rows = list(csv.reader((tmp_path / "tracks.csv").open()))
    assert rows[0] == ["frame", "point", "x", "y", "visible"] and len(rows) == 1 + 4 + 1 + 2
    assert rows[1] == ["0", "0", "20.5000", "30.0000", "1"]
    output = script(*words, "--csv", "--points", tmp_path / "tracks.csv", code=2)
    assert "tracks.csv" in output.splitlines()[-1]
    script(*words[:4], "--out", tmp_path, "--grid", 1, "--max_frames", 1, "--backward")
    assert not (tmp_path / "tracks.csv").exists()
    assert list(csv.reader((tmp_path / ".set_aside/1/tracks.csv").open())) == rows


@pytest.mark.parametrize("miss", [0, 1])
def test_a_video_is_read_backwards_in_parts_even_if_seeking_misses(miss, tmp_path, monkeypatch):
    images = [np.roll(FRAMES[0], 2 * number, 1) for number in range(30)]
    path = make_video(tmp_path / "a.mp4", images, gop_size=12)
    seek, starts = VideoReader.seek, []

    def missing(video, time):
        starts.append(round(25 * time))
        return seek(video, time + miss / 25)

    monkeypatch.setattr(VideoReader, "seek", missing)
    monkeypatch.setattr("lbm.inference.video._PART_BYTES", 8 * FRAMES[0].nbytes)
    found = list(infer.Video(path).backwards(27))
    assert np.array_equal(found, list(read_video(path))[26::-1]) and starts == [19, 11, 3, 0]


def test_a_damaged_frame_is_replaced_alike_in_both_directions(words, tmp_path):
    (tmp_path / "frames/2.png").write_bytes(b"cut")
    video = infer.Video(tmp_path / "frames")
    forward = list(video)
    assert np.array_equal(forward, [FRAMES[t] for t in (0, 1, 1, 3)])
    assert list(video.damaged) == ["2.png"]
    assert np.array_equal(list(video.backwards(4)), forward[::-1])


def test_infer_takes_a_config_without_a_rate_for_the_backbone_or_training_data(words, tmp_path):
    nulls = {"backbone_lr": None, "data": {"root": None}}
    config.save(config.read(ROOT / "lbm/configs/small.yaml") | nulls, tmp_path / "config.yaml")
    script(*words, "--config", tmp_path / "config.yaml", "--no_video")
    assert np.load(tmp_path / "tracks.npz")["tracks"].shape == (4, 3, 2)


@pytest.mark.expensive
def test_a_table_of_points_is_tracked_from_its_frames_and_refined(words, tmp_path):
    (tmp_path / "points.csv").write_text("frame,x,y,name\n0, 10.5, 20, paw\n2, 30, 40, ear\n")
    script(*words, "--points", tmp_path / "points.csv", "--no-refine")
    stored = dict(np.load(tmp_path / "tracks.npz"))
    assert stored["tracks"][[0, 2], [0, 1]].tolist() == [[10.5, 20], [30, 40]]
    script(*words, "--points", tmp_path / "points.csv", "--refine")
    refined = baselines.refine(FRAMES, stored["queries"], stored["tracks"])
    assert np.array_equal(np.load(tmp_path / "tracks.npz")["tracks"], refined, equal_nan=True)


@pytest.mark.expensive
def test_the_video_may_be_given_as_an_option_but_not_left_out(tmp_path):
    words = "lbm/infer.py", "--checkpoint", "small", "--grid", 3, "--out", tmp_path / "out"
    script(*words, code=2)
    assert not (tmp_path / "out").exists()
    script(*words, "--video", make_video(tmp_path / "a.mp4", FRAMES))
    assert np.load(tmp_path / "out/tracks.npz")["tracks"].shape == (4, 9, 2)


def test_a_failing_disk_is_no_damaged_frame(words, tmp_path, monkeypatch):
    def read(path):
        if path.name == "2.png":
            raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))
        return read_image(path), None

    monkeypatch.setattr("lbm.inference.video.read_visible", read)
    with pytest.raises(OSError, match=r"2\.png"):
        list(infer.Video(tmp_path / "frames"))


@pytest.mark.expensive
@pytest.mark.parametrize("shape", [(16, 6000), (6000, 16)], ids=str)
def test_the_grid_lies_within_a_narrow_strip(shape, tmp_path):
    for number in range(2):
        write_image(tmp_path / f"clip/{number}.png", np.resize(FRAMES[number], (*shape, 3)))
    words = "--checkpoint", "small", "--grid", 2, "--refine", "--out", tmp_path / "out"
    script("lbm/infer.py", tmp_path / "clip", *words)
    places = np.load(tmp_path / "out/tracks.npz")["queries"][:, 1:]
    assert ((places > 0) & (places < shape[::-1])).all()


def test_a_grid_beyond_the_memory_is_refused(words, tmp_path):
    assert "--grid" in script(*words[:4], "--out", tmp_path, "--grid", 10**6, code=2)


def test_an_onnx_file_takes_only_its_own_settings(monkeypatch):
    about = {"memory_size": 4, "embed_dim": 32, "vis_threshold": 0.5}
    monkeypatch.setattr("lbm.export.OnnxFile", lambda *_, **__: Mock(about=about))
    given = {"onnx": "a.onnx", "device": None, "vis_threshold": None}
    assert infer._open_onnx(Namespace(**given, memory_size=4), 1).file.about == about
    with pytest.raises(ValueError, match="--memory_size"):
        infer._open_onnx(Namespace(**given, memory_size=5), 1)


def test_points_lie_in_whole_frames_of_the_video(tmp_path):
    make_video(tmp_path / "six.avi", np.zeros((6, 10, 20, 3), np.uint8), 9, codec="mjpeg")
    for t in range(6):
        cv2.imwrite(str(tmp_path / f"{t}.png"), np.zeros((10, 20, 3), np.uint8))
    path = tmp_path / "points.csv"
    path.write_text("5, 0, 0\n0, 20, 10")
    for video in (infer.Video(tmp_path), infer.Video(tmp_path / "six.avi")):
        assert infer.read_points(path, video).tolist() == [[5, 0, 0], [0, 20, 10]]
        assert not video.has_frame(6)
    wrong = {"0, 1, 2\n1.5, 3, 4": "1.5", "6, 1, 2": "frame 6", "-1, 1, 2": "frame -1"}
    wrong |= {"0, nan, 2": "outside", "0, 1, 20": "20x10", "0, 0.5, 0.25": "normalised"}
    for text, message in wrong.items():
        path.write_text(text)
        with pytest.raises(ValueError, match=rf"points\.csv.*{message}"):
            infer.read_points(path, infer.Video(tmp_path))


@pytest.mark.parametrize("name", one_of(SHAPES, "portrait"))
def test_the_result_files_agree(name, tmp_path):
    frames = invariances.write_video(tmp_path / "room", CHANGES[name]) / "frames"
    places, visible = invariances.tracks(CHANGES[name])
    found = {"tracks": places + 0.5, "visible": visible, "uncertainty": 0 * places[..., 0]}
    queries = np.column_stack([np.zeros(64), found["tracks"][0]])
    args = SimpleNamespace(points=None, onnx=None, config=None, overwrite=False, csv=True)
    vars(args).update(out=tmp_path / "out", labels=tmp_path / "labels", no_video=True)
    video = Video(frames)
    results = Results(args, video, queries)
    assert len(list(video)) == 6
    results.write(found)
    for file in (args.out / "tracks.npz", args.labels / "frames/tracks.npz"):
        stored = np.load(file)
        np.testing.assert_allclose(stored["tracks"] - stored["pixel_center"], places, atol=1e-4)
        assert np.array_equal(stored["visible"], visible)
    table = np.loadtxt(args.out / "tracks.csv", delimiter=",", skiprows=1).reshape(6, 64, 5)
    np.testing.assert_allclose(table[..., 2:4], found["tracks"], atol=1e-4)
    assert np.array_equal(table[..., 4], visible)


# ------------------------------------------------------------------------------ --labels


@pytest.mark.expensive
def test_the_labels_of_a_clip_are_identified_by_all_its_frames(tmp_path):
    for mouse in (1, 2):
        for frame in range(2):
            image = np.full((32, 32, 3), 50 * mouse * frame, np.uint8)
            write_image(tmp_path / f"mouse{mouse}/cam/frames/{frame}.png", image)
    for mouse, code in ((1, 0), (2, 2)):
        words = [tmp_path / f"mouse{mouse}/cam/frames", "--out", tmp_path / f"out{mouse}"]
        words += ["--labels", tmp_path / "labels", *"--checkpoint small --grid 1".split()]
        output = script("lbm/infer.py", *words, "--no_video", code=code)
    assert "was made from" in output


@pytest.mark.expensive
def test_labels_of_0_13_refuse_other_frames_until_overwrite(tmp_path):
    archive = ROOT / "tests/released/d2b4151/lbm/results.tar.xz"
    shutil.unpack_archive(archive, tmp_path, filter="data")
    moved = (tmp_path / "in").rename(tmp_path / "moved")
    other = shutil.copytree(moved / "right", tmp_path / "other/left")
    words = ["--labels", tmp_path / "labels", *"--checkpoint small --grid 1 --no_video".split()]
    output = script("lbm/infer.py", other, "--out", tmp_path / "out1", *words, code=2)
    assert "was made from" in output
    script("lbm/infer.py", moved / "left", "--out", tmp_path / "out2", *words, "--overwrite")


def test_uncertain_points_are_unknown_and_hidden_ones_hidden(tmp_path):
    result = {
        "tracks": np.float32([[[3, 4], [5, 6], [7, 2], [np.nan, np.nan]]]),
        "visible": np.array([[True, True, False, False]]),
        "uncertainty": np.float32([[0.1, 0.7, 0.9, np.nan]]),
    }
    write_labels(tmp_path, [np.zeros((8, 8, 3), np.uint8)], result)
    _, _, visible, known = open_source(tmp_path)
    assert visible.tolist() == [[True, False, False, False]]
    assert known.tolist() == [[True, False, True, False]]


def test_a_folder_of_images_needs_pyav_only_for_the_video(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "av", None)
    words = ["lbm/infer.py", "demo/clip", "--checkpoint", "small", "--grid", 2, "--max_frames", 2]
    output = script(*words, "--out", tmp_path, code=2)
    assert "--no_video" in output and not list(tmp_path.iterdir())
    script(*words, "--out", tmp_path, "--no_video")
    assert np.load(tmp_path / "tracks.npz")["tracks"].shape == (2, 4, 2)
