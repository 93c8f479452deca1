"""lbm's `tools/data.py convert` when it is interrupted, repeated, or meets hidden folders."""

import pickle
import shutil
from pathlib import Path

import numpy as np
import pytest

from common import system
from common.files.outputs import InTheWay, Outputs
from common.images import write_image
from lbm.dataset import KubricDataset
from lbm.readers import list_sequences, load_pickle
from lbm.tools import _clips
from lbm.tools import data as tool

FILE = "tapvid_davis.pkl"


def write_videos(source: Path, *names: str) -> None:
    files = [f"{number}.png" for number in range(6)]
    for name in names:
        rng = np.random.default_rng(list(name.encode()))
        for file in files:
            write_image(source / name / "frames" / file, rng.integers(0, 256, (16, 16, 3), "u1"))
        truth = {"tracks": np.full((6, 2, 2), 5.0), "visible": np.ones((6, 2), bool)}
        np.savez(source / name / "tracks.npz", frames=files, **truth)


def test_hidden_folders_are_no_data(tmp_path):
    write_videos(tmp_path / "in", "a", ".a")
    clips, _ = tool.convert(tmp_path / "in", tmp_path / "out", 6)
    assert clips == ["a_0000"]
    (tmp_path / "out/kubric/.trash/frames").mkdir(parents=True)
    assert len(KubricDataset(tmp_path / "out/kubric")) == 1


def test_an_interrupted_first_conversion_continues(tmp_path, monkeypatch, capsys):
    def write_two(folder, *clip, real=tool.write_sequence):
        if folder.name == "a_0004":
            raise KeyboardInterrupt
        real(folder, *clip)

    write_videos(tmp_path / "in", "a")
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(tool, "write_sequence", write_two)
        tool.convert(tmp_path / "in", tmp_path / "out", 2, 2)
    assert not list(tmp_path.glob("out/kubric/a_*"))
    assert tool.convert(tmp_path / "in", tmp_path / "out", 2, 2)[0][-1] == "a_0004"
    assert "after 2 samples" in capsys.readouterr().out
    assert list(list_sequences(tmp_path / "out/kubric")) == ["a_0000", "a_0002", "a_0004"]


@pytest.mark.parametrize("damaged", ["c/frames/3.png", "c/tracks.npz"])
def test_a_damaged_held_out_video_moves_no_other_one(tmp_path, damaged):
    write_videos(tmp_path / "in", "a", "b", "c")
    tool.convert(tmp_path / "in", tmp_path / "out", 6, val=1)
    (tmp_path / "in" / damaged).write_bytes(b"damaged")
    _, faults = tool.convert(tmp_path / "in", tmp_path / "out", 6, val=1)
    assert len(faults) == 1 and list(load_pickle(tmp_path / "out/tapvid_davis.pkl")) == ["c"]
    assert list(list_sequences(tmp_path / "out/kubric")) == ["a_0000", "b_0000"]


def test_nothing_is_written_if_nothing_has_changed(tmp_path):
    write_videos(tmp_path / "in", "a", "b")
    times = lambda: {it: it.stat().st_mtime_ns for it in tmp_path.rglob("*") if it.is_file()}
    for val in (0, 1):
        first = tool.convert(tmp_path / "in", tmp_path / "out", 6, val=val)
        before = times()
        assert tool.convert(tmp_path / "in", tmp_path / "out", 6, val=val) == first
        assert times() == before


def test_a_changed_file_of_videos_is_refused_or_set_aside(tmp_path):
    write_videos(tmp_path / "in", "a")
    out = tmp_path / "out"
    tool.convert(tmp_path / "in", out, 6)
    edited = pickle.dumps({"mine": pickle.loads((out / FILE).read_bytes())["a"]})
    (out / FILE).write_bytes(edited)
    with pytest.raises(InTheWay, match=FILE):
        tool.convert(tmp_path / "in", out, 6)
    assert (out / FILE).read_bytes() == edited
    tool.convert(tmp_path / "in", out, 6, overwrite=True)
    assert [it.read_bytes() for it in out.glob(f".set_aside/*/{FILE}")] == [edited]
    assert list(load_pickle(out / FILE)) == ["mine"]  # `a` is trained on


def test_an_unreadable_file_of_videos_is_set_aside_on_request(tmp_path):
    write_videos(tmp_path / "in", "a", "b")
    out = tmp_path / "out"
    tool.convert(tmp_path / "in", out, 6, val=1)
    (out / FILE).write_bytes(b"cut")
    tool.convert(tmp_path / "in", out, 6, val=1, overwrite=True)
    assert [it.read_bytes() for it in out.glob(f".set_aside/*/{FILE}")] == [b"cut"]
    assert list(load_pickle(out / FILE)) == ["b"]


def test_an_unrecorded_file_of_an_earlier_version_stays_whole(tmp_path):
    write_videos(tmp_path / "monday", "a")
    write_videos(tmp_path / "tuesday", "b")
    out = tmp_path / "out"
    tool.convert(tmp_path / "monday", out, 6)
    Outputs(out, "convert").release(_clips.VIDEOS)
    content, video = (out / FILE).read_bytes(), load_pickle(out / FILE)["a"]["video"]
    tool.convert(tmp_path / "tuesday", out, 6)
    videos = load_pickle(out / FILE)
    assert list(videos) == ["a", "b"] and np.array_equal(videos["a"]["video"], video)
    assert [it.read_bytes() for it in out.glob(f".set_aside/*/{FILE}")] == [content]
    write_videos(tmp_path / "tuesday", "c")
    tool.convert(tmp_path / "tuesday", out, 6)
    assert len(list(out.glob(".set_aside/*/*"))) == 1


def test_a_trained_video_of_another_folder_leaves_the_file_but_is_not_lost(tmp_path):
    write_videos(tmp_path / "monday", "a")
    write_videos(tmp_path / "tuesday", "b", "c")
    out = tmp_path / "out"
    tool.convert(tmp_path / "monday", out, 4)
    video = load_pickle(out / FILE)["a"]["video"]
    tool.convert(tmp_path / "tuesday", out, 4, val=1)
    assert list(load_pickle(out / FILE)) == ["c"]
    (aside,) = out.glob(".set_aside/*/tapvid_a.pkl")
    assert np.array_equal(load_pickle(aside)["a"]["video"], video)


def test_a_video_may_be_named_like_the_end_of_another_unless_that_is_held_out(tmp_path):
    write_videos(tmp_path / "in", "a_end", "a")
    out = tmp_path / "out"
    for name in ("a_end", "a"):
        tool.convert(tmp_path / "in" / name, out, 2)
    assert list(load_pickle(out / FILE)) == ["a_end", "a"]
    with pytest.raises(ValueError, match="a_end"):
        tool.convert(tmp_path / "in/a", out, 2, val=1)
    assert list(load_pickle(out / FILE)) == ["a_end", "a"]


@pytest.mark.parametrize("has_originals", [True, False])
def test_no_prepared_copy_of_a_held_out_video_is_trained_on(tmp_path, has_originals):
    write_videos(tmp_path / "in", "a", "b")
    clips = tmp_path / "out/kubric"
    tool.convert(tmp_path / "in", clips.parent, 6)
    tool.prepare(clips)
    if not has_originals:
        shutil.rmtree(clips / "b_0000/frames")
    tool.convert(tmp_path / "in", clips.parent, 6, val=1)
    assert list(list_sequences(clips)) == ["a_0000"] and (clips / "a_0000/frames.npy").exists()
    assert len(list(clips.glob(".set_aside/*/b_0000/frames.npy"))) == (not has_originals)


@pytest.mark.parametrize("is_recorded", [True, False])
def test_a_kill_at_any_move_leaves_the_videos_of_other_folders(tmp_path, monkeypatch, is_recorded):
    def replace(*paths, real=system.replace):
        real(*paths)
        seen.append(list(load_pickle(out / FILE)))

    write_videos(tmp_path / "monday", "a")
    write_videos(tmp_path / "tuesday", "b")
    out, seen = tmp_path / "out", []
    tool.convert(tmp_path / "monday", out, 6)
    if not is_recorded:
        Outputs(out, "convert").release(_clips.VIDEOS)
    monkeypatch.setattr(system, "replace", replace)
    tool.convert(tmp_path / "tuesday", out, 6)
    assert set(map(tuple, seen)) == {("a",), ("a", "b")}


@pytest.mark.parametrize(
    ("frames", "stride", "val", "starts"),
    [
        (4, None, 0, [0, 2]),
        (2, None, 0, [0, 2, 4]),
        (3, 2, 0, [0, 2, 3]),
        (3, None, 1, [0, 1]),  # the last two frames are held out
        (2, 3, 0, [0, 3]),  # this stride asks for gaps
    ],
)
def test_the_clips_reach_the_last_training_frame(frames, stride, val, starts, tmp_path):
    write_videos(tmp_path / "in", "a")
    clips, _ = tool.convert(tmp_path / "in", tmp_path / "out", frames, stride, val)
    assert clips == [f"a_{start:04d}" for start in starts]


@pytest.mark.parametrize("name", ["test", "Val"])
def test_a_held_out_part_beside_train_is_not_trained_on(name, tmp_path):
    write_videos(tmp_path / "in", "a", name)
    assert len(tool.convert(tmp_path / "in", tmp_path / "plain", 6)[0]) == 2
    write_videos(tmp_path / "in", "train")
    with pytest.raises(ValueError, match=f"{name}/"):
        tool.convert(tmp_path / "in", tmp_path / "out", 6)
