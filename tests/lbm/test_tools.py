"""lbm/tools/data.py: the clips and held-out videos that `convert` makes of a user's tracks."""

import pickle
import re
import shutil
from pathlib import PureWindowsPath

import invariances
import numpy as np
import pytest
from lbm_clips import noise, smooth, write_source, write_video, write_videos
from lbm_clips import two as two
from runs import ROOT, call, script

from common import system
from common.files.images import write_image
from common.files.outputs import InTheWay, Outputs
from lbm.dataset import KubricDataset
from lbm.inference.results import write_labels
from lbm.readers import list_sequences, load_frames, load_pickle, load_tracks, make_sample, tapvid
from lbm.tools import _clips
from lbm.tools import data as tools


def test_a_wrong_path_or_option_is_named(two, tmp_path, capsys):
    for words in (["check", "nowhere"], ["prepare", "nowhere"], ["convert", "nowhere", tmp_path]):
        with pytest.raises(FileNotFoundError, match="nowhere"):
            call(tools.main, *words)
    for words in (["prepare", two, "--quality", "-5"], ["convert", "a", "b", "--stride", "0"]):
        assert call(tools.main, *words) == 2 and words[-2] in capsys.readouterr().err
    with pytest.raises(ValueError, match="chk: "):  # before the scan
        call(tools.main, "check", two, "--out", tmp_path / "chk")


def test_convert_names_the_file_that_does_not_fit(tmp_path):
    folder = tmp_path / "toy"
    for t in range(6):
        write_image(folder / "frames" / f"{t}.png", np.zeros((16, 16 + 2 * (t == 5), 3), np.uint8))
    names = [f"{t}.png" for t in range(6)]
    good = {"frames": names[:5], "tracks": np.zeros((5, 20, 2)), "visible": np.ones((5, 20), bool)}
    objects = np.array(names[:5], object)
    for key, value, message in (
        ("tracks", np.zeros((20, 5, 2)), "tracks.npz: frames (5,), tracks (20, 5, 2)"),
        ("known", np.ones(20, bool), "tracks.npz: frames (5,)"),
        ("frames", names[:2], "tracks.npz: frames (2,)"),
        ("frames", names[1:], "[(16, 16), (16, 18)]"),
        ("visible", np.full((5, 20), 0.97), "tracks.npz: visible"),
        ("frames", objects, "tracks.npz: frames"),
    ):
        np.savez(folder / "tracks.npz", **good | {key: value})
        with pytest.raises(ValueError, match=re.escape(message)):
            tools.convert(folder, tmp_path / "out")
    (folder / "tracks.npz").write_bytes(b"PK")
    with pytest.raises(ValueError, match=r"tracks\.npz"):
        tools.convert(folder, tmp_path / "out")
    assert not (tmp_path / "out").exists()
    np.savez(folder / "tracks.npz", **good)
    clips, faults = tools.convert(folder, tmp_path / "out")
    assert not clips and (tmp_path / "out" / "tapvid_davis.pkl").exists()
    assert "toy: " in faults[-1] and "--frames 5" in faults[-1]


@pytest.mark.expensive
def test_clips_and_videos_have_the_frames_and_labels_of_their_source(tmp_path):
    rng = np.random.default_rng(0)
    video = [smooth(rng, 96, 128) for _ in range(20)]
    tracks = rng.uniform(0, 90, (20, 30, 2)).astype(np.float32)
    visible, known = rng.random((20, 30)) < 0.8, rng.random((20, 30)) < 0.9
    visible[6] = False
    tracks[~visible] = np.nan
    source = write_source(tmp_path / "in/toy", video, tracks=tracks, visible=visible, known=known)
    visible = visible & known  # a point is not queried where its label is unknown
    for given in (source, source.parent):
        out = tmp_path / given.name
        words = ("convert", given, str(out), "--frames", "8", "--stride", "6")
        assert call(tools.main, *words) == 0  # with a warning: such tracks follow nothing
        clips = sorted(path.name for path in (out / "kubric").iterdir())
        assert clips == ["toy_0000", "toy_0007", "toy_0012"]  # frame 6 has no visible point
        coords, hidden, _ = load_tracks(out / "kubric" / "toy_0012")
        seen = visible[12:20]
        assert np.array_equal(hidden, ~seen.T)
        assert np.allclose(coords.swapaxes(0, 1)[seen], tracks[12:20][seen] + 0.5)
        assert np.array_equal(load_frames(out / "kubric" / "toy_0012", 8), video[12:20])
        [(name, sample)] = tapvid(out, "davis")
        assert name == "toy" and np.array_equal(sample["visible"], visible)
        assert np.array_equal(sample["known"], known)
        expected = (tracks + 0.5) * np.float32([256 / 128, 256 / 96])
        assert np.allclose(sample["tracks"][visible], expected[visible], atol=1e-3)


def test_convert_holds_out_the_last_third_of_a_single_video(tmp_path):
    rng = np.random.default_rng(0)
    video = noise(rng, 9, 16, 24, 3)
    tracks, visible = rng.uniform(2, 14, (9, 4, 2)), np.ones((9, 4), bool)
    tracks[7, 0] = 0  # as pose programs write what they have not found
    tracks[6, 1] = 20, 5  # inside, as the images are wider than high
    tracks[6, 2] = 5, 20
    write_source(tmp_path / "toy", video, tracks=tracks, visible=visible)
    clips, _ = tools.convert(tmp_path / "toy", tmp_path / "out", frames=3, stride=1, val=1)
    assert clips == [f"toy_000{start}" for start in range(4)]
    end = load_pickle(tmp_path / "out/tapvid_davis.pkl")["toy_end"]
    assert np.array_equal(end["video"], video[6:])
    assert np.allclose(end["points"].swapaxes(0, 1) * (24, 16), tracks[6:] + 0.5)
    assert np.argwhere(end["occluded"]).tolist() == [[0, 1], [2, 0]]
    assert np.argwhere(~end["known"]).tolist() == [[0, 1]]
    ((_, sample),) = tapvid(tmp_path / "out", "davis")  # which reads frame by frame
    assert np.array_equal(sample["video"], make_sample(end)["video"])


def test_points_without_a_place_are_hidden_and_not_known(tmp_path):
    """Whatever their flags say: true everywhere, or COCO's 0, 1 and 2. One folder that cannot be
    read does not stop the others.
    """
    rng = np.random.default_rng(0)
    tracks = rng.uniform(2, 14, (8, 6, 2)).astype(np.float32)
    marked = rng.random((8, 6)) < 0.7
    marked[0] = True
    tracks[~marked] = np.nan
    for name, visible in {"a": np.ones_like(marked), "b": 2 * marked}.items():
        video = [smooth(rng, 16, 24) for _ in range(8)]
        write_source(tmp_path / "in" / name, video, tracks=tracks, visible=visible)
    (tmp_path / "in" / "c").mkdir()
    (tmp_path / "in" / "c" / "tracks.npz").write_bytes(b"cut")
    clips, faults = tools.convert(tmp_path / "in", tmp_path / "out", 8)
    assert clips == ["a_0000", "b_0000"] and len(faults) == 1 and "c/tracks.npz" in faults[0]
    for _, sample in tapvid(tmp_path / "out", "davis"):
        assert np.array_equal(sample["visible"], marked) and np.array_equal(sample["known"], marked)

    element = {"video": np.zeros((8, 16, 24, 3), np.uint8), "occluded": np.zeros((6, 8), bool)}
    element["points"] = tracks.swapaxes(0, 1) / (24, 16)  # of a file that others have written
    sample = make_sample(element)
    assert np.array_equal(sample["visible"], marked) and np.isfinite(sample["tracks"]).all()


def test_hidden_folders_are_no_data(tmp_path):
    write_videos(tmp_path / "in", "a", ".a")
    clips, _ = tools.convert(tmp_path / "in", tmp_path / "out", 6)
    assert clips == ["a_0000"]
    (tmp_path / "out/kubric/.trash/frames").mkdir(parents=True)
    assert len(KubricDataset(tmp_path / "out/kubric")) == 1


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
    clips, _ = tools.convert(tmp_path / "in", tmp_path / "out", frames, stride, val)
    assert clips == [f"a_{start:04d}" for start in starts]


@pytest.mark.parametrize("name", ["test", "Val"])
def test_a_held_out_part_beside_train_is_not_trained_on(name, tmp_path):
    write_videos(tmp_path / "in", "a", name)
    assert len(tools.convert(tmp_path / "in", tmp_path / "plain", 6)[0]) == 2
    write_videos(tmp_path / "in", "train")
    with pytest.raises(ValueError, match=f"{name}/"):
        tools.convert(tmp_path / "in", tmp_path / "out", 6)


def test_tracks_too_deep_in_the_folder_get_the_layout(tmp_path):
    write_videos(tmp_path / "own", "day1/video")
    with pytest.raises(FileNotFoundError, match=r"NAME/tracks\.npz.*lbm/README\.md"):
        tools.convert(tmp_path / "own", tmp_path / "out")


@pytest.mark.expensive
@pytest.mark.parametrize("separator", ["/", "\\", ","])
def test_the_readmes_lines_convert_deeplabcuts_table(separator, tmp_path, monkeypatch):
    import pandas  # slow to import

    rows = ["scorer,me,me,me,me", "bodyparts,nose,nose,tail,tail", "coords,x,y,x,y"]
    rows += ["data|mouse|3.png,10,20,30,40", "data|mouse|7.png,11,21,,"]
    lines = re.search(r"(?s)table = pandas.*?(?=```)", (ROOT / "lbm/README.md").read_text())[0]
    if separator == ",":
        rows[:3] = [row.replace(",", ",,,", 1) for row in rows[:3]]
        lines = lines.replace("index_col=0", re.search(r"# (index_col=\[.*?\])", lines)[1])
    frames = write_video(tmp_path, 8)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "CollectedData.csv").write_text("\n".join(rows).replace("|", separator))
    exec(lines, {"pandas": pandas, "numpy": np, "PureWindowsPath": PureWindowsPath})
    video, tracks, visible, _ = tools.open_source(tmp_path)
    assert np.array_equal(video, frames[[3, 7]])
    assert visible.tolist() == [[True, True], [True, False]]
    assert (tracks[visible] - 0.5).tolist() == [[10, 20], [30, 40], [11, 21]]


def test_labels_of_any_version_and_own_tracks_keep_their_meaning(tmp_path, capsys):
    tracks = np.float32([[[3, 4], [np.nan, np.nan]], [[5, 6], [7, 2]]])
    visible = np.isfinite(tracks[..., 0])
    uncertainty = np.where(visible, 0, np.nan)
    result = {"tracks": tracks, "visible": visible, "uncertainty": uncertainty}
    write_labels(tmp_path, np.zeros((2, 16, 16, 3), np.uint8), result)
    path = tmp_path / "tracks.npz"
    assert np.load(path)["tracks"][0, 0].tolist() == [2.5, 3.5]

    def first() -> list[float]:
        return tools.open_source(tmp_path)[1][0, 0].tolist()

    assert first() == [3, 4] and not capsys.readouterr().out
    names = np.array(["000000.jpg", "000001.jpg"])
    earlier = {"frames": names, "tracks": tracks, "visible": visible, "known": visible}
    np.savez_compressed(path, **earlier)  # as earlier versions wrote labels
    assert first() == [3, 4] and "earlier infer.py" in capsys.readouterr().out
    np.savez_compressed(
        path, **result, queries=np.zeros((2, 3)), fps=25, frames=names
    )  # and results
    assert first() == [3, 4] and np.array_equal(tools.open_source(tmp_path)[3], visible)
    np.savez_compressed(path, **earlier, pixel_center=0)
    assert first() == [3.5, 4.5]
    np.savez(path, **earlier)
    assert first() == [3.5, 4.5]
    np.savez_compressed(path, **earlier | {"tracks": np.nan_to_num(tracks)})
    assert first() == [3.5, 4.5]
    np.savez(path, **earlier, pixel_center=1)
    with pytest.raises(ValueError, match="pixel_center is 1"):
        first()


# ------------------------------------------------------------------------------ converting again

FILE = "tapvid_davis.pkl"


@pytest.mark.parametrize("damaged", ["c/frames/3.png", "c/tracks.npz"])
def test_a_damaged_held_out_video_moves_no_other_one(tmp_path, damaged):
    write_videos(tmp_path / "in", "a", "b", "c")
    tools.convert(tmp_path / "in", tmp_path / "out", 6, val=1)
    (tmp_path / "in" / damaged).write_bytes(b"damaged")
    _, faults = tools.convert(tmp_path / "in", tmp_path / "out", 6, val=1)
    assert len(faults) == 1 and list(load_pickle(tmp_path / "out/tapvid_davis.pkl")) == ["c"]
    assert list(list_sequences(tmp_path / "out/kubric")) == ["a_0000", "b_0000"]


def test_nothing_is_written_if_nothing_has_changed(tmp_path):
    write_videos(tmp_path / "in", "a", "b")
    times = lambda: {it: it.stat().st_mtime_ns for it in tmp_path.rglob("*") if it.is_file()}
    for val in (0, 1):
        first = tools.convert(tmp_path / "in", tmp_path / "out", 6, val=val)
        before = times()
        assert tools.convert(tmp_path / "in", tmp_path / "out", 6, val=val) == first
        assert times() == before


def test_a_changed_file_of_videos_is_refused_or_set_aside(tmp_path):
    write_videos(tmp_path / "in", "a")
    out = tmp_path / "out"
    tools.convert(tmp_path / "in", out, 6)
    edited = pickle.dumps({"mine": pickle.loads((out / FILE).read_bytes())["a"]})
    (out / FILE).write_bytes(edited)
    with pytest.raises(InTheWay, match=FILE):
        tools.convert(tmp_path / "in", out, 6)
    assert (out / FILE).read_bytes() == edited
    tools.convert(tmp_path / "in", out, 6, overwrite=True)
    assert [it.read_bytes() for it in out.glob(f".set_aside/*/{FILE}")] == [edited]
    assert list(load_pickle(out / FILE)) == ["mine"]  # `a` is trained on


def test_an_unreadable_file_of_videos_is_set_aside_on_request(tmp_path):
    write_videos(tmp_path / "in", "a", "b")
    out = tmp_path / "out"
    tools.convert(tmp_path / "in", out, 6, val=1)
    (out / FILE).write_bytes(b"cut")
    tools.convert(tmp_path / "in", out, 6, val=1, overwrite=True)
    assert [it.read_bytes() for it in out.glob(f".set_aside/*/{FILE}")] == [b"cut"]
    assert list(load_pickle(out / FILE)) == ["b"]


def test_an_unrecorded_file_of_an_earlier_version_stays_whole(tmp_path):
    write_videos(tmp_path / "monday", "a")
    write_videos(tmp_path / "tuesday", "b")
    out = tmp_path / "out"
    tools.convert(tmp_path / "monday", out, 6)
    Outputs(out, "convert").release(_clips.VIDEOS)
    content, video = (out / FILE).read_bytes(), load_pickle(out / FILE)["a"]["video"]
    tools.convert(tmp_path / "tuesday", out, 6)
    videos = load_pickle(out / FILE)
    assert list(videos) == ["a", "b"] and np.array_equal(videos["a"]["video"], video)
    assert [it.read_bytes() for it in out.glob(f".set_aside/*/{FILE}")] == [content]
    write_videos(tmp_path / "tuesday", "c")
    tools.convert(tmp_path / "tuesday", out, 6)
    assert len(list(out.glob(".set_aside/*/*"))) == 1


def test_a_trained_video_of_another_folder_leaves_the_file_but_is_not_lost(tmp_path):
    write_videos(tmp_path / "monday", "a")
    write_videos(tmp_path / "tuesday", "b", "c")
    out = tmp_path / "out"
    tools.convert(tmp_path / "monday", out, 4)
    video = load_pickle(out / FILE)["a"]["video"]
    tools.convert(tmp_path / "tuesday", out, 4, val=1)
    assert list(load_pickle(out / FILE)) == ["c"]
    (aside,) = out.glob(".set_aside/*/tapvid_a.pkl")
    assert np.array_equal(load_pickle(aside)["a"]["video"], video)


def test_a_video_may_be_named_like_the_end_of_another_unless_that_is_held_out(tmp_path):
    write_videos(tmp_path / "in", "a_end", "a")
    out = tmp_path / "out"
    for name in ("a_end", "a"):
        tools.convert(tmp_path / "in" / name, out, 2)
    assert list(load_pickle(out / FILE)) == ["a_end", "a"]
    with pytest.raises(ValueError, match="a_end"):
        tools.convert(tmp_path / "in/a", out, 2, val=1)
    assert list(load_pickle(out / FILE)) == ["a_end", "a"]


@pytest.mark.parametrize("has_originals", [True, False])
def test_no_prepared_copy_of_a_held_out_video_is_trained_on(tmp_path, has_originals):
    write_videos(tmp_path / "in", "a", "b")
    clips = tmp_path / "out/kubric"
    tools.convert(tmp_path / "in", clips.parent, 6)
    tools.prepare(clips)
    if not has_originals:
        shutil.rmtree(clips / "b_0000/frames")
    tools.convert(tmp_path / "in", clips.parent, 6, val=1)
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
    tools.convert(tmp_path / "monday", out, 6)
    if not is_recorded:
        Outputs(out, "convert").release(_clips.VIDEOS)
    monkeypatch.setattr(system, "replace", replace)
    tools.convert(tmp_path / "tuesday", out, 6)
    assert set(map(tuple, seen)) == {("a",), ("a", "b")}


def test_convert_again_keeps_what_is_of_other_videos(tmp_path):
    """And nothing that was made of the clips as they were before."""
    rng, out = np.random.default_rng(0), tmp_path / "out"

    def convert(name, length, **options):
        tracks = rng.uniform(2, 14, (8, 2, 2))
        write_source(tmp_path / name, [smooth(rng, 16, 24) for _ in range(8)], tracks=tracks)
        assert tools.convert(tmp_path / name, out, length, 8, **options) == ([f"{name}_0000"], [])
        return np.float32(tracks + 0.5)

    convert("one", 8)
    tools.prepare(out / "kubric")
    path = out / "tapvid_davis.pkl"  # as earlier versions and others wrote it
    plain = {key: np.array(value) for key, value in load_pickle(path)["one"].items()}
    path.write_bytes(pickle.dumps({"one": plain}))
    other, again = convert("other", 8, overwrite=True), convert("one", 4, overwrite=True)
    videos = load_pickle(out / "tapvid_davis.pkl")
    assert list(videos) == ["other", "one"]
    for name, tracks, length in (("other", other, 8), ("one", again, 4)):
        places = videos[name]["points"].swapaxes(0, 1) * (24, 16)
        assert np.allclose(places, tracks, atol=1e-4) and videos[name]["video"].shape[0] == 8
        coords, _, _ = load_tracks(out / "kubric" / f"{name}_0000")
        assert np.allclose(coords.swapaxes(0, 1), tracks[:length])
        assert len(load_frames(out / "kubric" / f"{name}_0000", length)) == length


SMALL_ROOM = invariances.Change(size=(128, 96), focal=(110.0, 110.0))


def test_hidden_points_beyond_float32_are_converted(tmp_path):
    invariances.write_video(tmp_path / "in", SMALL_ROOM, 3)
    content = dict(np.load(tmp_path / "in/tracks.npz"))
    content["tracks"] = content["tracks"].astype(np.float64)
    content["tracks"][2, 0] = np.finfo(np.float64).max
    content["visible"][2, 0] = False
    np.savez(tmp_path / "in/tracks.npz", **content)
    options = [tmp_path / "in", tmp_path / "out", "--frames", 3]
    assert "1 clip in" in script("lbm/tools/data.py", "convert", *options)
