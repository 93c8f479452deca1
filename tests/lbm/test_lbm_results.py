"""lbm's results for other programs: tracking backwards, CSV, ImageJ's points, pixel centres."""

import csv
import errno
import json
import os
import pickle
import shutil
from argparse import Namespace
from unittest.mock import Mock

import numpy as np
import pytest
from runs import ROOT, run, script
from videos import make_video

from common.files.tables import read_table
from common.files.video import VideoReader
from common.images import read_image, read_video, write_image
from lbm import baselines, infer
from lbm.inference.results import write_labels
from lbm.tools.data import open_source
from lbm.weights import SMALL, load_model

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
    assert "tracks.csv would be overwritten" in output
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
    assert np.array_equal(list(video.backwards(4)), forward[::-1])


@pytest.mark.parametrize(
    ("text", "frame"),
    [
        (" ,Area,Mean,Min,Max,X,Y,Slice\n1,0,9,9,9,5,6,3\n", 2),
        ("X\tY\tSlice\n5\t6\t3\n", 2),
        (" ,X,Y,Ch,Slice,Frame\n1,5,6,1,7,3\n", 2),
        ("Area,Mean,Min,Max,X,Y,Frame\n0,9,9,9,5,6,3\n", 2),
        (",area,x,y,frame\n0,9,5,6,3\n", 3),  # pandas
        ("frame,slice,x,y\n3,7,5,6\n", 3),
        ("frame,time (s),x,y\n3,0.1,5,6\n", 3),
        ("slice,x,y\n0,5,6\n", "ImageJ counts slices from 1"),
        ("Time [s],x,y\n3,5,6\n", r"Time ?\[s\]"),
    ],
)
def test_frames_of_a_table_count_from_zero(text, frame, tmp_path):
    path = tmp_path / "Results.csv"
    path.write_text(text)
    if isinstance(frame, str):
        with pytest.raises(ValueError, match=frame):
            read_table(path, 3, ("frame", "x", "y"))
    else:
        assert read_table(path, 3, ("frame", "x", "y")).tolist() == [[frame, 5, 6]]


def test_labels_of_any_version_and_own_tracks_keep_their_meaning(tmp_path, capsys):
    tracks = np.float32([[[3, 4], [np.nan, np.nan]], [[5, 6], [7, 2]]])
    visible = np.isfinite(tracks[..., 0])
    uncertainty = np.where(visible, 0, np.nan)
    result = {"tracks": tracks, "visible": visible, "uncertainty": uncertainty}
    write_labels(tmp_path, FRAMES[:2], result)
    path = tmp_path / "tracks.npz"
    assert np.load(path)["tracks"][0, 0].tolist() == [2.5, 3.5]

    def first() -> list[float]:
        return open_source(tmp_path)[1][0, 0].tolist()

    assert first() == [3, 4] and not capsys.readouterr().out
    names = np.array(["000000.jpg", "000001.jpg"])
    earlier = {"frames": names, "tracks": tracks, "visible": visible, "known": visible}
    np.savez_compressed(path, **earlier)  # as 6f41629 wrote labels
    assert first() == [3, 4] and "earlier infer.py" in capsys.readouterr().out
    np.savez_compressed(path, **result, queries=QUERIES[:2], fps=25, frames=names)  # and results
    assert first() == [3, 4] and np.array_equal(open_source(tmp_path)[3], visible)
    np.savez_compressed(path, **earlier, pixel_center=0)
    assert first() == [3.5, 4.5]
    np.savez(path, **earlier)
    assert first() == [3.5, 4.5]
    np.savez_compressed(path, **earlier | {"tracks": np.nan_to_num(tracks)})
    assert first() == [3.5, 4.5]
    np.savez(path, **earlier, pixel_center=1)
    with pytest.raises(ValueError, match="pixel_center is 1, expected 0 or"):
        first()


def test_convert_says_that_the_official_code_has_another_network(tmp_path):
    output = script("lbm/tools/convert.py", "-i", "small", "-o", tmp_path / "a.pt")
    assert "the official code cannot load these weights" in output and "embed_dim" in output


def test_infer_takes_a_config_without_a_rate_for_the_backbone(tmp_path):
    small = (ROOT / "lbm/configs/small.yaml").read_text()
    (tmp_path / "config.yaml").write_text(f"{small}backbone_lr: null\n")
    words = "--checkpoint", "small", "--config", tmp_path / "config.yaml", "--grid", 2
    for number in range(2):
        write_image(tmp_path / f"clip/{number}.png", np.zeros((32, 32, 3), np.uint8))
    script("lbm/infer.py", tmp_path / "clip", *words, "--out", tmp_path / "out")
    assert any((tmp_path / "out").rglob("tracks.npz"))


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


@pytest.mark.expensive
@pytest.mark.parametrize(("name", "key"), [("mine", "mine"), ("weights", "weights_scores")])
def test_the_scores_stand_beside_what_was_scored(name, key, tmp_path):
    weights = shutil.copy(SMALL, tmp_path / f"{name}.safetensors")
    video = {"video": np.stack(FRAMES), "points": np.full((1, 4, 2), 0.5)}
    video["occluded"] = np.zeros((1, 4), bool)
    (tmp_path / "a.pkl").write_bytes(pickle.dumps({"a": video}))
    words = "--checkpoint", weights, "--data", tmp_path / "a.pkl", "--no_check"
    script("lbm/eval.py", *words, "--out", tmp_path / "scores.json")
    found = json.loads((tmp_path / "scores.json").read_text())
    assert found.keys() == {key, "weights", "step", "averaged", "data", "options"}
    assert found["weights"] == str(weights) and found[key]["videos"] == 1
    assert found["options"]["memory_size"] == 20 and found["options"]["refine"] is False
