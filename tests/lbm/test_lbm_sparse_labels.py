"""Labels on few frames, unknown labels, dense tracks, and queries that are not in pixels."""

import re
from contextlib import nullcontext
from pathlib import PureWindowsPath

import cv2
import numpy as np
import pytest
import torch
from runs import ROOT

from common.files.images import write_image
from lbm import agreement
from lbm import eval as evaluation
from lbm.dataset import KubricDataset
from lbm.model import LBM
from lbm.tools import data as tool
from lbm.tools.check import check as check_sequences

TIMES = np.arange(16)
WALL = cv2.resize(np.random.default_rng(0).integers(0, 256, (16, 48, 3), np.uint8), (192, 64))
GRID = np.float32([(x, y) for x in (71, 92, 113) for y in (10, 24, 38, 52)])
SHOWN = np.ones((len(TIMES), len(GRID)), bool)


def sliding(times):
    """Video and tracks of a wall that slides by at 4 pixels per unit of time."""
    video = np.stack([WALL[:, 4 * t : 4 * t + 128] for t in times])
    return video, GRID - np.float32([4, 0]) * times[:, None, None]


VIDEO, TRACKS = sliding(TIMES)


def every(step):
    return SHOWN & (TIMES % step == 0)[:, None]


def write_own(folder, **labels):
    names = [f"{t}.png" for t in TIMES]
    for name, frame in zip(names, VIDEO, strict=True):
        write_image(folder / "frames" / name, frame)
    np.savez(folder / "tracks.npz", frames=names, **labels)
    return folder


@pytest.mark.expensive
def test_interpolated_positions_between_key_frames_are_no_evidence(tmp_path):
    source = write_own(tmp_path / "a", tracks=TRACKS, visible=SHOWN, known=every(5))
    assert tool.convert(source, tmp_path / "out", frames=16) == (["a_0000"], [])
    np.savez(tmp_path / "own.npz", video=VIDEO, tracks=TRACKS, visible=SHOWN, valid_mask=every(5))
    (tmp_path / "own.py").write_text(f"import numpy\nA = [dict(numpy.load('{tmp_path}/own.npz'))]")
    for root in (tmp_path / "out/kubric", f"{tmp_path}/own.py:A"):
        assert "WARNING" not in KubricDataset(root, frames=16).check()
    assert "WARNING" not in evaluation.check(str(tmp_path / "out"), "davis", "a remedy")


@pytest.mark.expensive
@pytest.mark.parametrize("step", [3, 5])
def test_key_frames_are_not_taken_for_another_frame_rate(step):
    dense = np.float32([(x, y) for x in range(66, 120, 6) for y in range(8, 58, 6)])
    times = np.arange(48)
    video = np.stack([WALL[:, t : t + 128] for t in times])
    tracks = dense - np.float32([1, 0]) * times[:, None, None]
    known = np.broadcast_to((times % step == 0)[:, None], tracks.shape[:2])
    assert not agreement.check(video, agreement.without_unknown(tracks, known), known).fault


@pytest.mark.expensive
def test_swapped_flags_are_found_beside_unknown_labels(tmp_path):
    hidden = SHOWN & (np.arange(len(GRID)) % 3 == 0)
    anywhere = np.random.default_rng(0).uniform(8, 56, TRACKS.shape)
    tracks = np.where((hidden | ~every(2))[..., None], anywhere, TRACKS)
    source = write_own(tmp_path / "a", tracks=tracks, visible=hidden, known=every(2))
    _, (fault,) = tool.convert(source, tmp_path / "out", frames=16)
    assert "visible and hidden are swapped" in fault


@pytest.mark.parametrize("others, cause", [(np.nan, "a placeholder?"), (TRACKS, "are swapped")])
def test_one_shared_place_means_swapped_flags_only_beside_hidden_points(others, cause):
    tracks = np.where(every(2)[..., None], [9.0, 9.0], others)
    tracks[0] = GRID
    assert agreement.check(VIDEO, tracks, every(2)).fault.endswith(cause)


@pytest.mark.parametrize("kind", ["key frames", "stated", "with positions", "long occlusion"])
def test_only_key_frames_without_known_are_refused(kind, tmp_path):
    visible = SHOWN & (TIMES < 4)[:, None] if kind == "long occlusion" else every(5)
    tracks = TRACKS if kind == "with positions" else np.where(visible[..., None], TRACKS, np.nan)
    stated = {"known": SHOWN} if kind == "stated" else {}
    source = write_own(tmp_path / "a", tracks=tracks, visible=visible, **stated)
    labels = f"dict(numpy.load({str(source / 'tracks.npz')!r}))"
    clip = f"{labels} | dict(frames=None, video=numpy.zeros({VIDEO.shape}, 'u1'))"
    (tmp_path / "own.py").write_text(f"import numpy\nA = [{clip}]")
    if kind == "key frames":
        with pytest.raises(ValueError, match=r"tracks\.npz.*`known`"):
            tool.convert(source, tmp_path / "out")
        assert not (tmp_path / "out").exists()
        with pytest.raises(ValueError, match=r"own\.py:A.*`known`"):
            KubricDataset(f"{tmp_path}/own.py:A")
        return
    *_, found, known = tool.open_source(source)
    assert np.array_equal(found, visible) and known.all()
    assert np.array_equal(KubricDataset(f"{tmp_path}/own.py:A").beginning("0", 16)[2], visible)


@pytest.mark.expensive
@pytest.mark.parametrize("frames", [5, 6])
def test_convert_warns_of_clips_with_one_labelled_frame(frames, tmp_path, capsys):
    source = write_own(tmp_path / "a", tracks=TRACKS, visible=SHOWN, known=every(5))
    tool.convert(source, tmp_path / "out", frames=frames)
    assert ("no clip has visible points in two frames" in capsys.readouterr().out) == (frames == 5)


@pytest.mark.parametrize(
    "frames, stride, augment, is_refused",
    [(6, 1, True, True), (7, 1, True, False), (4, 2, True, False), (4, 2, False, True)],
)
def test_labels_out_of_reach_are_refused(frames, stride, augment, is_refused, tmp_path):
    tool.write_sequence(tmp_path / "set/a", VIDEO, TRACKS, every(6), every(6))
    clips = KubricDataset(tmp_path / "set", 0, (32, 32), frames, 4, augment, max_stride=stride)
    clips.follow = lambda name: agreement.Finding("")  # slow, and not the subject here
    with pytest.raises(ValueError, match=r"data\.frames") if is_refused else nullcontext():
        clips.check()
    assert len(check_sequences(clips, tmp_path / "check.png")) == is_refused


def test_the_check_keeps_2048_of_dense_tracks_and_prefers_visible_ones():
    tracks = np.arange(2 * 32768 * 2.0).reshape(2, 32768, 2)
    visible = np.zeros((2, 32768), bool)
    visible[1, 5::1000] = True
    clip = agreement.shrink(VIDEO[:2], tracks, visible)
    assert clip.tracks.shape == (2, 2048, 2)
    assert np.array_equal(clip.tracks[clip.visible], tracks[visible])
    assert np.array_equal(agreement.shrink(VIDEO, TRACKS, SHOWN).tracks, TRACKS)


@pytest.mark.expensive
def test_motion_then_rest_is_right_unless_the_points_are_renumbered_later():
    visible = np.ones((31, len(GRID)), bool)
    assert agreement.check(*sliding(np.arange(31).clip(max=12)), visible).fault == ""
    video, tracks = sliding(abs(np.arange(31) - 15))
    tracks[12:] = list(map(np.random.default_rng(0).permutation, tracks[12:]))
    assert "renumbered" in agreement.check(video, tracks, visible).fault


@pytest.mark.expensive
def test_inference_refuses_queries_that_are_not_pixels():
    model = LBM(input_size=(32, 32), embed_dim=32, num_layers=2, memory_size=2)
    video = torch.zeros(1, 1, 3, 40, 80, dtype=torch.uint8)
    for x, y in (0.5, 0.25), (20, 70):  # normalised; (t, y, x)
        with pytest.raises(ValueError, match=r"normalised|80x40"):
            model.inference(video, torch.tensor([[[0.0, x, y]]]))
    for x, y in (81, 41), (-1, -1), (0, 0):  # a rough label; padding
        found = model.inference(video, torch.tensor([[[0.0, x, y]]]))
        assert found["points"].flatten().tolist() == [x, y]


def test_tracks_too_deep_in_the_folder_get_the_layout(tmp_path):
    write_own(tmp_path / "own/day1/video", tracks=TRACKS, visible=SHOWN)
    with pytest.raises(FileNotFoundError, match=r"NAME/tracks\.npz.*deeper.*lbm/README\.md"):
        tool.convert(tmp_path / "own", tmp_path / "out")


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
    monkeypatch.chdir(write_own(tmp_path))
    (tmp_path / "CollectedData.csv").write_text("\n".join(rows).replace("|", separator))
    exec(lines, {"pandas": pandas, "numpy": np, "PureWindowsPath": PureWindowsPath})
    video, tracks, visible, _ = tool.open_source(tmp_path)
    assert np.array_equal(video, VIDEO[[3, 7]])
    assert visible.tolist() == [[True, True], [True, False]]
    assert (tracks[visible] - 0.5).tolist() == [[10, 20], [30, 40], [11, 21]]
