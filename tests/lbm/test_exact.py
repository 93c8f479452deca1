"""lbm around an exact network: every file of infer.py, and the scores of eval.py, are the truth.

Only the backbone and the transformer are replaced. In the scene a wall sways out of the picture and
back, and a card crosses it. The centre of the first pixel is at (0.5, 0.5).
"""

import json
import pickle
from fractions import Fraction

import av
import cv2
import numpy as np
import pytest
import runs
import torch
import torch.nn.functional as F
from videos import difference, make_video

from common.draw import HEIGHT, TITLE
from lbm.metrics import REPORTED
from lbm.nets.backbone import Backbone
from lbm.nets.transformer import Transformer

SIZE = np.array([160, 96])  # width, height
WALL = np.array([[0, 0], [-7, 1], [-13, 3], [-8, 4], [-2, 2], [5, -1]])  # its shift in each frame
CARD = np.array([[20 + 17 * time, 30 + 2 * time] for time in range(6)])  # its upper left corner
SIDE = 36  # of the card
TIMES = np.arange(6)
# Frame, x, y: on the wall, covered for a while, leaving and returning, on the card; two late ones
QUERIES = np.float32(
    [
        [0, 140.25, 14.5],
        [0, 90.5, 50.25],
        [0, 9.5, 80.5],
        [0, 37.75, 47.5],
        [2, 71.5, 52.5],
        [4, 40.5, 15.25],
    ]
)
UNSURE = 0, 3  # a point and a frame: the network sees it, but hesitates


def film() -> np.ndarray:
    """The frames (T, H, W, 3) uint8. They are grey, so that all colour is drawn by infer.py."""
    noise = np.random.default_rng(0).uniform(40, 215, (40, 60))
    texture = cv2.resize(noise, None, fx=4, fy=4, interpolation=cv2.INTER_CUBIC).clip(0, 255)
    frames = []
    for (right, down), (x, y) in zip(WALL, CARD, strict=True):
        frame = texture[10 - down :, 10 - right :][: SIZE[1], : SIZE[0]].copy()
        frame[y : y + SIDE, x : x + SIDE] = texture[-SIDE:, -SIDE:]
        frames.append(frame)
    return np.uint8(frames)[..., None].repeat(3, -1)


FRAMES = film()


def truth(queries: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """The tracks (T, N, 2) of queries (N, 3) in all frames, and where they are visible (T, N)."""
    born, places = np.rint(queries[:, 0]).astype(int), queries[:, 1:]
    is_within = lambda points, size: ((points >= 0) & (points < size)).all(-1)
    on_card = is_within(places - CARD[born], SIDE)
    moves = [path[:, None] - path[born] for path in (CARD, WALL)]
    tracks = places + np.where(on_card[:, None], *moves)
    is_covered = ~on_card & is_within(tracks - CARD[:, None], SIDE)
    return tracks, is_within(tracks, SIZE) & ~is_covered


@pytest.fixture(autouse=True)
def exact_network(monkeypatch):
    """The features of a cell are its frame's number and its place, so a point's token is its query.
    A hidden point is found 5 pixels off.
    """
    thumbnails = F.adaptive_avg_pool2d(torch.from_numpy(FRAMES[..., 0]).float(), (12, 20))

    def describe(self, frames):
        features = torch.zeros_like(self.frame_pos_embedding)
        small = F.adaptive_avg_pool2d(frames[:, 0].float(), (12, 20))
        rows, columns = features.shape[2:]
        features[0, 0] = (thumbnails - small).abs().sum((1, 2)).argmin()
        features[0, 1] = (torch.arange(columns) + 0.5) / columns * SIZE[0]
        features[0, 2] = (torch.arange(rows)[:, None] + 0.5) / rows * SIZE[1]
        features[0, 3] = 1  # less where sampling reaches over the border
        return features

    def find(self, token, frame, memory, queried, target=None, prior=None):
        queries = (token[0, :, :3] / token[0, :, 3:4].clamp(min=1e-3)).numpy()
        time = round(frame[0, 0, 0].item())
        tracks, visible = (values[time] for values in truth(queries))
        hesitates = (np.abs(queries - QUERIES[UNSURE[0]]).max(1) < 0.1) & (time == UNSURE[1])
        places = (tracks + 5 * ~visible[:, None]) / SIZE * self.size.numpy()
        cell = places // 4 * 4 + 2
        out = {"cell": cell, "offset": places - cell}
        out["visibility"] = np.where(hesitates, 2.5, np.where(visible, 9, -9))
        out["uncertainty"] = np.where(visible & ~hesitates, -9, 9)
        return {name: torch.tensor(value[None]).float() for name, value in out.items()}, memory

    monkeypatch.setattr(Backbone, "forward", describe)
    monkeypatch.setattr(Transformer, "forward", find)


@pytest.fixture
def infer(tmp_path):
    """Runs infer.py, by default on a folder of frames and on QUERIES. Returns tracks.npz."""
    (tmp_path / "clip").mkdir()
    for time, frame in enumerate(FRAMES):
        cv2.imwrite(str(tmp_path / f"clip/{time}.png"), frame)
    np.savetxt(tmp_path / "points.csv", QUERIES, "%g", ",", header="frame,x,y", comments="")

    def run(*options, video=tmp_path / "clip", points=("--points", tmp_path / "points.csv")):
        words = ["--checkpoint", "small", "--no-refine", "--out", tmp_path / "out", *points]
        runs.script("lbm/infer.py", video, *words, *options)
        return np.load(tmp_path / "out/tracks.npz")

    return run


def check_tracks(found, queries=QUERIES, backward=False, length=6, within=1e-3):
    tracks, visible = (values[:length] for values in truth(queries))
    started = (TIMES[:length, None] >= queries[:, 0]) | backward
    assert found["pixel_center"] == 0.5
    assert np.array_equal(np.isfinite(found["tracks"]).all(-1), started)
    assert np.array_equal(np.isfinite(found["uncertainty"]), started)
    assert np.array_equal(found["visible"], visible & started)
    assert np.abs(found["tracks"] - tracks)[visible & started].max() < within
    assert (found["uncertainty"][started & ~visible] > 0.99).all()


def check_preview(image, time, backward=False):
    """Colour is at each visible point of a frame, and only on the paths up to there."""
    tracks, visible = truth(QUERIES)
    started = (TIMES[:, None] >= QUERIES[:, 0]) | backward
    image = cv2.resize(image, SIZE.tolist(), interpolation=cv2.INTER_AREA)
    coloured = np.argwhere(np.ptp(image, axis=-1) > 50)[:, ::-1] + 0.5
    distances = lambda points: np.linalg.norm(coloured[:, None] - points, axis=-1)
    assert distances(tracks[time, (visible & started)[time]]).min(0).max() < 2
    drawn = np.where(started[..., None], tracks + 5 * ~visible[..., None], np.nan)[: time + 1]
    paths = np.concatenate([drawn[-1], np.linspace(drawn[:-1], drawn[1:], 20).reshape(-1, 2)])
    assert np.percentile(np.nanmin(distances(paths), axis=1), 90) < 3.5  # compression smears some
    assert difference(image, FRAMES[time]) < 8


def read_film(path):
    with av.open(str(path)) as container:
        return [frame.to_ndarray(format="rgb24") for frame in container.decode(video=0)]


@pytest.mark.expensive
@pytest.mark.parametrize("options", [(), ("--backward", "--no_video")], ids=str)
def test_every_file_is_the_truth(options, infer, tmp_path):
    backward, has_film = "--backward" in options, "--no_video" not in options
    found = infer("--csv", "--labels", tmp_path / "labels", *options)
    out = tmp_path / "out"
    written = {path.name for path in out.glob("[!.]*")}
    assert written == {"tracks.npz", "tracks.csv", "tracks.png", *["tracks.mp4"] * has_film}
    check_tracks(found, backward=backward)
    assert np.array_equal(found["queries"], QUERIES)
    assert found["frames"].tolist() == [f"{time}.png" for time in TIMES]

    tracks, visible = truth(QUERIES)
    started = (TIMES[:, None] >= QUERIES[:, 0]) | backward
    table = np.loadtxt(out / "tracks.csv", delimiter=",", skiprows=1)
    assert np.array_equal(table[:, :2], np.argwhere(started))
    assert np.array_equal(table[:, 4], visible[started])
    assert np.abs(table[:, 2:4] - tracks[started])[visible[started]].max() < 1e-3

    sheet = cv2.imread(str(out / "tracks.png"))
    width = round(HEIGHT * SIZE[0] / SIZE[1])
    for time in TIMES:
        top, left = time // 3 * (TITLE + HEIGHT + 8) + TITLE, time % 3 * (width + 8)
        check_preview(sheet[top : top + HEIGHT, left : left + width], time, backward)
    if has_film:
        for time, image in zip(TIMES, read_film(out / "tracks.mp4"), strict=True):
            check_preview(image, time, backward)

    labels = np.load(tmp_path / "labels/clip/tracks.npz")
    known = started.copy()
    known[UNSURE[::-1]] = False
    assert np.array_equal(labels["known"], known)
    assert np.array_equal(labels["visible"], visible & known)
    places = labels["tracks"] - labels["pixel_center"] + 0.5
    assert np.abs(places - tracks)[visible & known].max() < 1e-3
    for name, frame in zip(labels["frames"], FRAMES, strict=True):
        assert difference(cv2.imread(str(tmp_path / "labels/clip/frames" / name)), frame) < 2


@pytest.mark.expensive
@pytest.mark.parametrize("aspect", [1, 2])
def test_a_video_file_has_tracks_in_its_stored_pixels(aspect, infer, tmp_path):
    settings = {"options": {"crf": "8"}, "sample_aspect_ratio": Fraction(aspect)}
    video = make_video(tmp_path / "clip.mp4", list(FRAMES), 10, **settings)
    found = infer("--backward", video=video)
    check_tracks(found, backward=True)
    assert found["pixel_aspect"] == aspect and found["fps"] == 10
    np.testing.assert_allclose(found["times"], TIMES / 10, atol=1e-6)
    for time, image in zip(TIMES, read_film(tmp_path / "out/tracks.mp4"), strict=True):
        assert image.shape[1] / image.shape[0] == pytest.approx(aspect * SIZE[0] / SIZE[1])
        check_preview(image, time, backward=True)


@pytest.mark.expensive
def test_a_grid_covers_the_first_frame(infer):
    found = infer("--no_video", points=("--grid", 4))
    x, y = np.meshgrid(*(np.linspace(2.5, side - 2.5, 4) for side in SIZE))
    queries = np.column_stack([np.zeros(16), x.ravel(), y.ravel()])
    np.testing.assert_allclose(found["queries"], queries, atol=1e-4)
    check_tracks(found, queries)


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (("--max_frames", 5), {"length": 5}),
        (("--memory_size", 2, "--spatial_penalty", 3), {}),
        (("--refine", "--backward"), {"within": 0.25, "backward": True}),
    ],
    ids=str,
)
def test_options_keep_the_tracks(options, expected, infer):
    check_tracks(infer("--no_video", *options), **expected)


@pytest.mark.expensive
def test_the_threshold_hides_only_the_point_in_doubt(infer):
    visible = truth(QUERIES)[1] & (TIMES[:, None] >= QUERIES[:, 0])
    visible[UNSURE[::-1]] = False
    assert np.array_equal(infer("--no_video", "--vis_threshold", 0.99)["visible"], visible)


@pytest.mark.parametrize(
    "options", [(), ("--query_mode", "strided", "--chunk", 4), ("--benchmark", "davis")], ids=str
)
def test_the_scores_are_perfect(options, tmp_path):
    tracks, visible = truth(QUERIES)
    video = {"video": FRAMES, "points": (tracks / SIZE).swapaxes(0, 1), "occluded": ~visible.T}
    (tmp_path / "clip.pkl").write_bytes(pickle.dumps({"clip": video}))
    words = ["--checkpoint", "small", "--no-refine", "--no_check", "--out", tmp_path / "out.json"]
    runs.script("lbm/eval.py", "--data", tmp_path / "clip.pkl", *words, *options)
    scores = json.loads((tmp_path / "out.json").read_text())["small"]
    assert {scores[name] for name in REPORTED} == {100} and scores["error"] < 1e-3
    assert (scores["videos"], scores["skipped"]) == (1, 0)
