"""`Tracker` takes the frames that `LBM.infer` takes, and can give the same tracks."""

import warnings

import numpy as np
import pytest
import torch
from runs import ROOT

from common.images import read_image
from lbm.model import LBM, Tracker

ARRAYS = [read_image(path)[:48, :80] for path in sorted((ROOT / "demo/clip").iterdir())[:5]]
BYTES = [torch.from_numpy(array.copy()).permute(2, 0, 1) for array in ARRAYS]
POINTS = torch.tensor([[20.5, 30], [64, 8.25], [40, 20]])


@pytest.fixture(scope="module")
def model() -> LBM:
    torch.manual_seed(0)
    shape = {"input_size": (64, 64), "embed_dim": 32, "num_layers": 2, "memory_size": 2}
    return LBM(**shape, visibility_threshold=0.0, spatial_penalty=2.0).eval()


def follow(model: LBM, frames: list, points=POINTS, **options) -> list[dict]:
    tracker = Tracker(model, points, frames[0], **options)
    return [tracker.step(frame) for frame in frames]


def last_points(model: LBM, frames: list) -> torch.Tensor:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        return torch.as_tensor(follow(model, frames)[-1]["points"])


@pytest.mark.expensive
@pytest.mark.parametrize(
    "frames",
    [
        ARRAYS,
        [np.float32(it) for it in ARRAYS],
        [it / 255 for it in BYTES],
        [1.0 * it for it in BYTES],
    ],
    ids=["arrays", "float arrays", "0..1", "0..255"],
)
def test_all_kinds_of_frames_give_the_same_tracks(model, frames):
    torch.testing.assert_close(last_points(model, frames), last_points(model, BYTES))


def test_arrays_give_arrays_and_points_may_be_lists(model):
    tracker = Tracker(model, POINTS.tolist(), ARRAYS[0])
    tracker.update([True, False, False], np.array([[5.0, 6.0], [7.0, 8.0]]))
    tracker.update(np.array([False, False, True, False]), [])
    found = tracker.step(ARRAYS[1][..., :1])  # grey
    assert {name: (type(it), it.shape[0]) for name, it in found.items()} == dict.fromkeys(
        ["points", "visible", "uncertainty"], (np.ndarray, 3)
    )


def test_black_and_dark_frames_of_a_stream_in_0_to_255_stay_dark(model):
    frames = [0 * BYTES[0], BYTES[1], BYTES[2] // 200, BYTES[3] // 200]
    floats = [frame.float() for frame in frames]
    assert torch.equal(last_points(model, floats), last_points(model, frames))


@pytest.mark.parametrize(
    "frames",
    [[it / 255 for it in ARRAYS], [it / 64 - 3 for it in BYTES], [it * 256.0 for it in BYTES]],
    ids=["arrays in 0..1", "normalised", "16 bits"],
)
def test_frames_in_another_range_are_refused(model, frames):
    with pytest.raises(ValueError, match="255"):
        follow(model, frames[:2])


@pytest.mark.parametrize("mean, spread", [(0, 255), (115, 58), (0, 1 / 257)])
def test_a_clip_in_another_range_is_refused(model, mean, spread):
    video, queries = torch.stack(BYTES[:2])[None], torch.tensor([[[0.0, 30, 20]]])
    with pytest.raises(ValueError, match=r"0\.\.255"):
        model.inference((video.float() - mean) / spread, queries)
    assert model.inference(video / 30, queries)["points"].isfinite().all()


def test_points_must_be_pixels_but_may_be_rough(model):
    for point in [0.3, 0.6], [20, 70]:  # normalised; y and x
        with pytest.raises(ValueError, match=r"normalised|outside"):
            Tracker(model, [point], ARRAYS[0])
    tracker = Tracker(model, [[81, 49], [-1, -1], [0, 0], [9, 9], [200, 9]], ARRAYS[0])
    assert len(tracker.step(ARRAYS[1])["points"]) == 5


def test_indices_are_not_taken_for_a_mask(model):
    tracker = Tracker(model, POINTS, ARRAYS[0])
    for indices in [1], [0, 1, 2], [2, 2, 0]:
        with pytest.raises(ValueError, match="mask"):
            tracker.update(indices, None)
    tracker.update([0, 1, 1], None)
    assert len(tracker.step(ARRAYS[1])["points"]) == 1


def test_a_query_before_the_video_is_refused_and_one_after_it_has_no_track(model):
    with pytest.raises(ValueError, match="frame -1 "):
        model.infer(ARRAYS[:2], [[-1, 9, 9]])
    with pytest.warns(UserWarning, match="frame 2 "):
        tracks = model.infer(ARRAYS[:2], [[2, 9, 9], [1, 9, 9]])["tracks"]
    assert np.isfinite(tracks).all(-1).tolist() == [[False, False], [False, True]]


@pytest.mark.expensive
@pytest.mark.parametrize("settings", [{}, {"memory_size": 3}])
def test_as_infer_gives_the_tracks_of_infer(model, monkeypatch, settings):
    monkeypatch.setattr(model, "inference_settings", settings)
    queries = np.column_stack([np.zeros(3), POINTS])
    wanted = model.infer(ARRAYS, queries, settings.get("memory_size", 20))
    assert np.array_equal(model.infer(ARRAYS, queries)["tracks"], wanted["tracks"])
    found = follow(model, ARRAYS, as_infer=True)
    stacked = {name: np.stack([it[name] for it in found]) for name in found[0]}
    np.testing.assert_allclose(stacked["points"][0], POINTS, atol=1e-5)
    assert np.array_equal(stacked["points"][1:], wanted["tracks"][1:])
    assert np.array_equal(stacked["visible"], wanted["visible"])
    assert np.array_equal(stacked["uncertainty"], wanted["uncertainty"])
