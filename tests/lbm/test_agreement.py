"""lbm/agreement.py: tracks that do not fit their video are found, and right ones pass."""

import pickle
from contextlib import nullcontext

import cv2
import numpy as np
import pytest
from lbm_clips import smooth, write_source
from runs import call

from lbm import agreement
from lbm.dataset import KubricDataset
from lbm.readers import load_tracks
from lbm.tools import data as tools
from lbm.tools.check import check as check_sequences
from lbm.training.validation import check


@pytest.fixture(scope="module")
def moving():
    """A camera that moves over a picture: frames, tracks and visible; 12 points."""
    rng = np.random.default_rng(0)
    world = smooth(rng, 400, 480)
    times = np.arange(20)
    corner = np.stack([100 + 80 * np.sin(times / 4), 100 + 6 * times], -1).astype(int)
    frames = np.stack([world[y : y + 120, x : x + 200] for x, y in corner])
    tracks = rng.uniform((100, 120), (300, 300), (12, 2)) - corner[:, None]
    visible = ((tracks >= 0) & (tracks < (200, 120))).all(-1)
    return frames, np.where(visible[..., None], tracks, 0), visible


# {what the check says: the clip in which that is wrong}
WRONG = {
    "x and y are swapped": lambda f, t, v: (f, t[..., ::-1], v),
    "y is measured from the bottom": lambda f, t, v: (f, t * (1, -1) + (0, 120), v),
    "fractions of the width and height": lambda f, t, v: (f, t / (200, 120), v),
    "frames of 256 x 256": lambda f, t, v: (f, t * (256 / 200, 256 / 120), v),
    "the frames run backwards": lambda f, t, v: (f[::-1], t, v),
    "sorted alphabetically": lambda f, t, v: (f[sorted(range(20), key=str)], t, v),
    "a frame late": lambda f, t, v: (f[1:], t[:-1], v[:-1]),
    "5 frames early": lambda f, t, v: (f[:-5], t[5:], v[5:]),
    "0.5 times the frame rate": lambda f, t, v: (f[:10], t[:20:2], v[:20:2]),
    "visible and hidden are swapped": lambda f, t, v: (f, t, ~v),
    "frames of 2 times the size": lambda f, t, v: (f, t * 2, v),
    "frames of 0.5 times the size": lambda f, t, v: (f, t / 2, v),
    "are percentages": lambda f, t, v: (f, t * (100 / 200, 100 / 120), v),
    "were the frames cropped or resized": lambda f, t, v: (f, t - (16, 9.6), v),
    "relative to the first frame": lambda f, t, v: (f, t - t[:1], v),
    "visible points lie at (0, 0)": lambda f, t, v: (f, t * v[..., None] + 0.5, v | True),
    "hidden points seem to be frozen": lambda f, t, v: (f, held(t, v)[:, v[0]], v[:, v[0]] | True),
}


def shuffled(tracks, visible):
    orders = [np.random.default_rng(t).permutation(12) for t in range(len(tracks))]
    pairs = zip(tracks, visible, orders, strict=True)
    return map(np.stack, zip(*((places[o], seen[o]) for places, seen, o in pairs), strict=True))


def held(tracks, visible):
    """Hidden points where they were seen last."""
    held = tracks.copy()
    for t in range(1, len(held)):
        held[t] = np.where(visible[t][:, None], held[t], held[t - 1])
    return held


def test_tracks_that_follow_their_points_are_no_fault(moving):
    finding = agreement.check(*moving)
    assert finding.fit > 0.8 and not finding.fault


@pytest.mark.parametrize("what", WRONG)
def test_each_mistake_in_the_tracks_is_named(moving, what):
    assert what in agreement.check(*WRONG[what](*moving)).fault


@pytest.mark.parametrize(
    "change",
    [
        lambda f, t, v: (f, *shuffled(t, v)),
        lambda f, t, v: (f[:, :, ::-1], t, v),
        lambda f, t, v: (f[:, ::-1, ::-1], t, v),
        lambda f, t, v: (f, t / 4, v),
        lambda f, t, v: (f[:-9], t[9:], v[9:]),
        lambda f, t, v: (f[::3], t[:7], v[:7]),
    ],
    ids=["renumbered", "mirrored", "upside down", "a quarter", "far too early", "another rate"],
)
def test_other_mistakes_are_found_too(moving, change):
    assert agreement.check(*change(*moving)).fault


@pytest.mark.expensive
def test_points_on_plain_surfaces_neither_cause_nor_hide_a_fault():
    """They tell nothing, and places beside them have more texture."""
    rng = np.random.default_rng(0)
    world = smooth(rng, 400, 480)
    corner = np.stack([100 + 20 * np.sin(np.arange(20) / 2), 100 + 2 * np.arange(20)], -1)
    corner = corner.astype(int)
    tracks = rng.uniform((100, 100), (300, 260), (20, 2)) - corner[:, None]
    visible = ((tracks >= 0) & (tracks < (200, 120))).all(-1)
    for border in (270, 240):
        world[:, border:] = 128
        frames = np.stack([world[y : y + 120, x : x + 200] for x, y in corner])
        assert not agreement.check(frames, tracks, visible).fault
        late = agreement.check(frames[1:], tracks[:-1], visible[:-1])
        assert late.fault.endswith("a frame late")


def test_blurred_frames_and_rough_labels_are_no_fault(moving):
    """Real videos have both: they get a warning at most."""
    frames, tracks, visible = moving
    rng = np.random.default_rng(0)
    blurred = np.stack([frames[max(t - 2, 0) : t + 3].mean(0) for t in range(len(frames))])
    rough = tracks + rng.normal(0, 4, tracks.shape)
    finding = agreement.check(blurred.astype(np.uint8), rough, visible)
    assert "barely follow" in finding.fault and not finding.proven


def test_tracks_that_no_known_mistake_explains_are_only_warned_of(moving):
    frames, tracks, visible = moving
    anywhere = np.random.default_rng(0).uniform(0, 120, tracks.shape)
    finding = agreement.check(frames, anywhere, visible)
    assert finding.fault.endswith("follow the image") and not finding.proven


def test_places_of_hidden_points_are_kept(moving, tmp_path, capsys):
    """They tell where `visible` means hidden."""
    frames, tracks, visible = moving
    tracks = np.where(visible[..., None], tracks, 150.0)
    write_source(tmp_path / "in", frames, tracks=tracks, visible=~visible)
    assert call(tools.main, "convert", tmp_path / "in", tmp_path / "out", "--frames", 20) == 1
    assert "visible and hidden are swapped" in capsys.readouterr().out
    coords, hidden, _ = load_tracks(tmp_path / "out/kubric/in_0000")
    assert hidden.all()  # those marked visible lie outside the images
    assert np.allclose(coords.swapaxes(0, 1), tracks + 0.5, atol=0.01)


@pytest.mark.expensive
def test_wrong_tracks_are_not_scored(moving, tmp_path):
    """In evaluation and validation."""
    frames, tracks, visible = moving

    def checked(places):
        places = np.ascontiguousarray(places.swapaxes(0, 1).astype(np.float32))
        video = {"video": frames, "points": places, "occluded": ~visible.T}
        (tmp_path / "my_davis.pkl").write_bytes(pickle.dumps({"pan": video}))
        return check(tmp_path, "davis", "--no_check scores them anyway")

    assert "patch correlation along tracks: 0." in checked(tracks / (200, 120))
    with pytest.raises(ValueError, match=r"'pan': .*: x and y are swapped \(--no_check"):
        checked((tracks / (200, 120))[..., ::-1])
    with pytest.raises(ValueError, match=r"'pan' .* in pixels"):
        checked(tracks)


@pytest.mark.expensive
def test_a_training_does_not_start_on_wrong_tracks(moving, tmp_path):
    frames, tracks, visible = moving
    for name, given in (("good", tracks), ("wrong", tracks[..., ::-1])):
        known = np.ones_like(visible)
        tools.write_sequence(tmp_path / name / "0", frames, given, visible, known)
    told = str(KubricDataset(tmp_path / "good", check=True))
    assert told.startswith("1 sequence in") and "patch correlation along tracks: 0.8" in told
    with pytest.raises(ValueError, match=r"wrong/0: .*: x and y are swapped \(.*data.check"):
        KubricDataset(tmp_path / "wrong", check=True)


# ----------------------------------------------------------------------------- labels on few frames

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


@pytest.mark.expensive
def test_positions_between_key_frames_are_not_checked(tmp_path):
    source = write_source(tmp_path / "a", VIDEO, tracks=TRACKS, visible=SHOWN, known=every(5))
    assert tools.convert(source, tmp_path / "out", frames=16) == (["a_0000"], [])
    np.savez(tmp_path / "own.npz", video=VIDEO, tracks=TRACKS, visible=SHOWN, valid_mask=every(5))
    (tmp_path / "own.py").write_text(f"import numpy\nA = [dict(numpy.load('{tmp_path}/own.npz'))]")
    for root in (tmp_path / "out/kubric", f"{tmp_path}/own.py:A"):
        assert "WARNING" not in KubricDataset(root, frames=16).check()
    assert "WARNING" not in check(str(tmp_path / "out"), "davis", "a remedy")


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
    source = write_source(tmp_path / "a", VIDEO, tracks=tracks, visible=hidden, known=every(2))
    _, (fault,) = tools.convert(source, tmp_path / "out", frames=16)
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
    source = write_source(tmp_path / "a", VIDEO, tracks=tracks, visible=visible, **stated)
    labels = f"dict(numpy.load({str(source / 'tracks.npz')!r}))"
    clip = f"{labels} | dict(frames=None, video=numpy.zeros({VIDEO.shape}, 'u1'))"
    (tmp_path / "own.py").write_text(f"import numpy\nA = [{clip}]")
    if kind == "key frames":
        with pytest.raises(ValueError, match=r"tracks\.npz.*`known`"):
            tools.convert(source, tmp_path / "out")
        assert not (tmp_path / "out").exists()
        with pytest.raises(ValueError, match=r"own\.py:A.*`known`"):
            KubricDataset(f"{tmp_path}/own.py:A")
        return
    *_, found, known = tools.open_source(source)
    assert np.array_equal(found, visible) and known.all()
    assert np.array_equal(KubricDataset(f"{tmp_path}/own.py:A").beginning("0", 16)[2], visible)


@pytest.mark.expensive
@pytest.mark.parametrize("frames", [5, 6])
def test_convert_warns_of_clips_with_one_labelled_frame(frames, tmp_path, capsys):
    source = write_source(tmp_path / "a", VIDEO, tracks=TRACKS, visible=SHOWN, known=every(5))
    tools.convert(source, tmp_path / "out", frames=frames)
    assert ("in two frames" in capsys.readouterr().out) == (frames == 5)


@pytest.mark.parametrize(
    "frames, stride, augment, is_refused",
    [(6, 1, True, True), (7, 1, True, False), (4, 2, True, False), (4, 2, False, True)],
)
def test_labels_out_of_reach_are_refused(frames, stride, augment, is_refused, tmp_path):
    tools.write_sequence(tmp_path / "set/a", VIDEO, TRACKS, every(6), every(6))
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
