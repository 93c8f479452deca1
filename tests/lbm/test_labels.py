"""lbm's labels, from a user's files to the loss: an exact tracker has nothing to learn."""

from functools import cache

import cv2
import numpy as np
import pytest
import street
import torch
from lbm_clips import write_source
from ramps import origin_of, with_ramps
from runs import ROOT, script

from lbm import dataset, train
from lbm.loss import total_loss, with_balanced_visibility
from lbm.nets.cells import STRIDE
from lbm.readers import load_pickle, load_tracks, make_sample

FRAMES = 8
SIZE = np.array([640, 360])  # as (x, y), like all positions here
CROP = np.array([512, 384])
POSES = np.tile(np.eye(4), (FRAMES, 1, 1))
POSES[:, 0, 3] = 0.2 * np.arange(FRAMES)  # the camera moves to the right
FOCAL = street.FOCAL * SIZE[0]


def look(frame: int, pixels: np.ndarray) -> street.View:
    rays = np.column_stack([(pixels - SIZE / 2) / FOCAL, np.ones(len(pixels))])
    return street.cast(rays[None], POSES[frame], lorry=5)


def follow(frames: np.ndarray, pixels: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Tracks (T, N, 2) of pixels (N, 2) in their frames (N,), and where nothing covers them."""
    depth = np.choose(frames, [look(t, pixels).depth[0] for t in range(FRAMES)]).clip(max=1e5)
    moves = POSES[:, None, :2, 3] - POSES[frames, :2, 3]
    tracks = pixels - FOCAL * moves / depth[:, None]
    nearest = np.stack([look(t, tracks[t]).depth[0] for t in range(FRAMES)])
    return tracks, nearest > 0.99 * depth


def is_inside(points: np.ndarray, size: np.ndarray) -> np.ndarray:
    return ((points >= 0) & (points < size)).all(-1)


@cache
def scene() -> tuple[list[np.ndarray], np.ndarray, np.ndarray]:
    """The images, and `follow` of points that keep clear of outlines and of the border."""
    rng = np.random.default_rng(0)
    frames, pixels = rng.integers(FRAMES, size=300), rng.uniform((0, 120), SIZE, (300, 2))
    tracks, uncovered = follow(frames, pixels)
    is_clear = np.ones(len(pixels), bool)
    for t, place in enumerate(tracks):
        for step in ((-2, -2), (-2, 2), (2, -2), (2, 2)):
            is_clear &= abs(1 / look(t, place + step).depth - 1 / look(t, place).depth)[0] < 0.004
            is_clear &= is_inside(place + step, SIZE) == is_inside(place, SIZE)
    images = [with_ramps(street.view(*SIZE, pose, lorry=5).image) for pose in POSES]
    return images, tracks[:, is_clear], uncovered[:, is_clear]


def stored(kind: str) -> dict[str, np.ndarray]:
    """The labels of a tracks.npz, whose pixel centres lie at whole numbers."""
    _, tracks, uncovered = scene()
    if kind == "projected":  # visible also after they have left the image
        return {"tracks": tracks - 0.5, "visible": uncovered}
    visible = uncovered & is_inside(tracks, SIZE)
    rng = np.random.default_rng(1)
    known = rng.random(visible.shape) > 0.2
    if kind == "markers":
        return {"tracks": np.where(known[..., None], tracks - 0.5, -1), "visible": visible | ~known}
    if kind == "few frames":
        known[:] = (np.arange(FRAMES) % 3 == 0)[:, None]
    tracks = np.where(known[..., None], tracks - 0.5, rng.uniform(0, SIZE - 1, tracks.shape))
    return {"tracks": tracks, "visible": visible | ~known, "known": known}


def convert(folder, images, labels) -> str:
    write_source(folder / "in/street", [image[..., ::-1] for image in images], **labels)
    return script("lbm/tools/data.py", "convert", folder / "in", folder / "out", "--frames", FRAMES)


def own_data(root, *words):
    """(own.yaml as it applies to the official network, its training set)"""
    own = ["--config", str(ROOT / "lbm/configs/own.yaml"), f"--data.root={root}"]
    cfg = train.parse([*own, f"--data.frames={FRAMES}", f"--workspace={root}/run", *words])
    return cfg, dataset.open_data(cfg, check=False)


@pytest.fixture(scope="module", params=["unknown points", "few frames", "markers", "projected"])
def converted(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("street")
    convert(folder, scene()[0], stored(request.param))
    return folder / "out"


def exact_tracks(video: np.ndarray, queries: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Tracks and visibility of queries (N, 3) in an augmented clip, from its images alone."""
    step, start = np.stack([origin_of(frame) for frame in video], 1) * SIZE
    frames = queries[:, 0].astype(int)
    places, uncovered = follow(frames, queries[:, 1:] * step[frames] + start[frames])
    tracks = np.float32((places - start[:, None]) / step[:, None])
    return tracks, uncovered & is_inside(places, SIZE) & is_inside(tracks, CROP)


def output_of(tracks, visible, labels) -> dict:
    """What a sure network returns that finds these tracks. labels: where `log_prob` is read."""
    cell = (tracks // STRIDE + 0.5) * STRIDE
    logit = torch.where(visible, 12.0, -12.0)
    return {
        "log_prob": -12.0 * ((tracks - labels).norm(dim=-1, keepdim=True) > STRIDE / 2),
        "cell": cell,
        "offset": tracks - cell,
        "visibility": logit,
        "uncertainty": -logit,
        "candidates": cell[..., None, :],
        "candidate_uncertainty": -logit[..., None],
    }


@pytest.mark.expensive
def test_an_exact_tracker_has_nothing_to_learn(converted, monkeypatch):
    # Only the geometric augmentations remain, so that the ramps can be read
    monkeypatch.setattr(dataset, "photometric", lambda *_: None)
    cfg, clips = own_data(converted / "kubric")
    batch = torch.utils.data.default_collate([clips.read(i) for i in range(4)])
    found = map(exact_tracks, batch["video"].numpy(), batch["queries"].numpy())
    tracks, visible = (torch.tensor(np.stack(it)) for it in zip(*found, strict=True))
    # On the border of the crop both answers are right
    batch["known"] &= torch.minimum(tracks.abs(), (tracks - torch.tensor(CROP)).abs()).amin(-1) > 1

    scored = batch["known"] & batch["valid"][:, None]
    assert (scored & visible).sum() > 200 and (scored & ~visible).sum() > 10
    assert (batch["tracks"] - tracks)[scored & visible].abs().max() < 1
    assert torch.equal(batch["visible"][scored], visible[scored])

    def terms_at(*shift):
        out = output_of(tracks + torch.tensor(shift), visible, batch["tracks"])
        return total_loss(out, with_balanced_visibility(out, batch, 0.8), cfg.loss)

    least = terms_at(0, 0)
    for name in ("classification", "visibility", "uncertainty", "candidates"):
        assert least[name] < 1e-4, name
    for shift in ((0.2, 0), (-0.2, 0), (0, 0.2), (0, -0.2)):
        assert terms_at(*shift)["regression"] > least["regression"]


@pytest.mark.expensive
def test_validation_finds_no_fault_in_an_exact_tracker(converted):
    (video,) = load_pickle(converted / "tapvid_davis.pkl").values()
    sample = make_sample(video)
    queries, known = sample["queries"], sample["known"]
    tracks, uncovered = follow(queries[:, 0].astype(int), queries[:, [2, 1]] * SIZE / 256)
    visible = uncovered & is_inside(tracks, SIZE)
    assert np.abs(sample["tracks"] * SIZE / 256 - tracks)[known & visible].max() < 0.01
    assert np.array_equal(sample["visible"][known], visible[known])


@pytest.mark.expensive
def test_points_that_leave_are_hidden_and_markers_unknown(tmp_path):
    images, tracks, uncovered = scene()
    labels = stored("projected")
    is_marker = uncovered & (np.random.default_rng(0).random(uncovered.shape) < 0.03)
    labels["tracks"][is_marker] = -1
    said = convert(tmp_path, images, labels)
    (frames,) = tmp_path.glob("out/kubric/*/frames")
    _, hidden, known = load_tracks(frames.parent)
    assert np.array_equal(known.T, ~is_marker)
    assert np.array_equal(~hidden.T, uncovered & is_inside(tracks, SIZE) & ~is_marker)
    assert f"{1 - (~hidden).sum() / uncovered.sum():.1%} outside the images" in said


def write_clip(folder, image, **labels):
    """A still clip in Kubric's layout, with one point in its middle."""
    (folder / "clip/frames").mkdir(parents=True)
    for t in range(FRAMES):
        cv2.imwrite(str(folder / f"clip/frames/{t:03d}.png"), image)
    coords = np.tile(np.float32(image.shape[1::-1]) / 2, (1, FRAMES, 1))
    content = {"coords": coords, "visibility": np.zeros((1, FRAMES), bool)}
    np.save(folder / "clip/clip.npy", content | labels)


def test_unknown_points_of_earlier_conversions_are_no_queries(tmp_path):
    write_clip(tmp_path, np.zeros((48, 64, 3), np.uint8), known=np.arange(FRAMES)[None] > 2)
    sample = own_data(tmp_path, "--data.augment=false")[1].read(0)
    assert sample["queries"][sample["valid"], 0].tolist() == [3]


@pytest.mark.parametrize("shape", [(90, 160), (120, 120), (100, 150), (160, 90)], ids=str)
def test_training_sees_the_whole_frame_as_inference_does(shape, tmp_path):
    write_clip(tmp_path, with_ramps(np.zeros((*shape, 3), np.uint8)))
    step, start = origin_of(own_data(tmp_path, "--data.augment=false")[1].read(0)["video"][0])
    np.testing.assert_allclose([start, start + step * CROP], [(0, 0), (1, 1)], atol=0.005)
