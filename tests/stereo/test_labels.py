"""stereo's labels, from a user's files to the loss: an exact network has nothing to learn."""

from functools import cache

import cv2
import numpy as np
import pytest
import street
import torch
import torch.nn.functional as F
from ramps import origin_of, with_ramps
from repetitions import long_only
from runs import ROOT, script
from street_files import lidar, warnings_in

from stereo import augment
from stereo.dataset import open_data
from stereo.loss import total_loss
from stereo.options import parse
from stereo.readers import list_pairs, read_truth

pytestmark = pytest.mark.usefixtures("run_opencv_once")

WIDTH, HEIGHT = 768, 384
BASELINE = 0.3
PRODUCT = street.FOCAL * WIDTH * BASELINE  # of depth and disparity


def write_pair(folder, left, right, values):
    folder.mkdir(parents=True)
    cv2.imwrite(str(folder / "left.png"), left)
    cv2.imwrite(str(folder / "right.png"), right)
    cv2.imwrite(str(folder / "disp_left.png"), np.rint(values).astype(np.uint16))


def convert(folder) -> str:
    return script("stereo/tools/data.py", "convert", folder / "in", folder / "out")


def own_data(folder, *words):
    """(own.yaml as it applies to the official network, its training set)"""
    own = ["--config", str(ROOT / "stereo/configs/own.yaml"), "--data", str(folder / "out")]
    cfg = parse([*own, *words])
    return cfg, open_data(cfg, 1)


def exact_disparity(left: np.ndarray, right: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """The disparity of two crops, from the images alone, and where no outline is near."""
    step, start = origin_of(left)
    right_step, right_start = origin_of(right)
    for column in (0, left.shape[1]):
        assert abs((right_step - step) * column + right_start - start)[0] * WIDTH < 0.2
    places = (np.dstack(np.indices(left.shape[:2])[::-1]) + 0.5) * step + start
    rays = (places - 0.5) * (1, HEIGHT / WIDTH) / street.FOCAL
    pose = np.eye(4)
    pose[0, 3] = BASELINE * (step[0] < 0)  # a mirrored pair has exchanged its views
    view = street.cast(np.dstack([rays, np.ones(left.shape[:2])]), pose, lorry=5)
    disparity = np.float32(PRODUCT / view.depth / abs(step[0] * WIDTH))
    spread = cv2.morphologyEx(disparity, cv2.MORPH_GRADIENT, np.ones((3, 3), np.uint8))
    return disparity, street.inner(spread < 0.7, 2)


def stored(kind: str, depth: np.ndarray) -> np.ndarray:
    """The values of a 16-bit label file."""
    if kind == "lidar":
        return 256 * PRODUCT / depth * (lidar(depth) > 0)
    if kind == "far plane":
        return 256 * PRODUCT / depth.clip(max=4000)
    return 16 * PRODUCT / depth * (depth < 40) * (street.smooth(depth.shape) < 0.8)


@cache
def scene() -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Both images, and the depth of the left one."""
    left, right, _ = street.pair(WIDTH, HEIGHT, BASELINE, lorry=5)
    return with_ramps(left.image), with_ramps(right.image), left.depth


@pytest.fixture(scope="module", params=["sensor steps and holes", "lidar", "far plane"])
def converted(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("street")
    left, right, depth = scene()
    write_pair(folder / "in/street", left, right, stored(request.param, depth))
    assert not warnings_in(convert(folder))
    return folder


@pytest.fixture
def same_colours(monkeypatch):
    """Only the geometric augmentations remain, so that the ramps can be read."""
    monkeypatch.setattr(augment, "jitter", lambda left, right, *_: (left, right))
    monkeypatch.setattr(augment, "erase", lambda right, *_: right)


@pytest.mark.expensive
@pytest.mark.parametrize("way", ["own.yaml", "stereo_augmentation"])
def test_an_exact_network_has_nothing_to_learn(converted, way, same_colours):
    flips = ["--data.stereo_augmentation=true", "--data.flip_probability=1"]
    cfg, dataset = own_data(converted, *(flips if way == "stereo_augmentation" else []))
    dataset.sets[0].augment = set(dataset.sets[0].augment) - {"right_perturbation"}
    batch = torch.utils.data.default_collate([dataset.read(i) for i in range(4)])
    loss_of = lambda out: total_loss(out, batch, cfg.loss)["loss"]
    found = map(exact_disparity, batch["left_image"].numpy(), batch["right_image"].numpy())
    truth, is_inner = (torch.tensor(np.stack(it)) for it in zip(*found, strict=True))

    assert batch["disparity_mask"].float().mean() > 0.02
    error = (batch["disparity"] - truth)[batch["disparity_mask"] & is_inner]
    assert (error.abs() > 0.5).float().mean() < 0.002
    assert error.median().abs() < 0.05

    exact = {"init": F.avg_pool2d(truth[:, None], 4) / 4, "preds": [truth[:, None]]}
    least = loss_of(exact)
    for shift in (-0.15, 0.15):
        assert loss_of(exact | {"init": exact["init"] + shift / 4}) > least
        assert loss_of(exact | {"preds": [truth[:, None] + shift]}) > least


@pytest.mark.expensive
def test_flipping_drops_only_a_few_sparse_labels(converted, same_colours, monkeypatch):
    _, dataset = own_data(converted, "--data.stereo_augmentation=true", "--data.flip_probability=1")
    sample = dataset.read(0)
    assert origin_of(sample["left_image"])[0][0] < 0  # mirrored
    monkeypatch.setattr(augment, "without_occluded", lambda truth: truth)
    every = dataset.read(0)["disparity_mask"]
    kept = sample["disparity_mask"].sum() / every.sum()
    assert kept == 1 if every.mean() > 0.1 else 0.8 < kept < 1


# ------------------------------------------------------------------------------ the unit


def write_wall(folder, low, high, encode, width=1920, box=0) -> np.ndarray:
    """A wall whose disparity, which is returned, grows from the top to the bottom.
    box: how much more disparity a plain box in front of it has.
    """
    height = width // 12
    grain = np.random.default_rng(round(10 * high)).uniform(0, 255, (12, 144)).astype(np.uint8)
    left = cv2.resize(grain, (width, height), interpolation=cv2.INTER_CUBIC)
    y, x = np.indices(left.shape, np.float32)
    disparity = low + (high - low) * y / height
    right = cv2.remap(left, x + disparity, y, cv2.INTER_CUBIC, borderMode=cv2.BORDER_REFLECT)
    if box:
        near = round(high + box)
        left[40:120, 800:1200] = right[40:120, 800 - near : 1200 - near] = 128
        disparity[40:120, 800:1200] = near
    write_pair(folder, left, right, encode(disparity))
    return disparity


def assert_labels(folder, truths: list[np.ndarray], within: float) -> None:
    pairs = zip(list_pairs(folder / "out"), truths, strict=True)
    assert max(np.abs(read_truth(pair) - truth).max() for pair, truth in pairs) < within


def times(factor: float):
    return lambda disparity: factor * disparity


def millimetres(disparity: np.ndarray) -> np.ndarray:
    return 73_400 / disparity


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("width", "factor", "ranges"),
    [
        (1920, 256, [(20, 60), (0.6, 2.2), (8, 30)]),
        (1920, 256, [(0.6, 2.2)]),
        *long_only((3840, 128, [(40, 90), (5, 16)])),
    ],
)
def test_a_distant_pair_has_the_unit_of_its_set(width, factor, ranges, tmp_path):
    write = lambda i: write_wall(tmp_path / f"in/{i}", *ranges[i], times(factor), width)
    truths = [write(i) for i in range(len(ranges))]
    said = convert(tmp_path)
    assert_labels(tmp_path, truths, 0.01)
    assert f"read as div:{factor} ({len(ranges)} pair" in said and not warnings_in(said)


@pytest.mark.expensive
@pytest.mark.parametrize("tables", [(60, 60.1, 60.2), (60,), *long_only(((60, 66, 73),))], ids=str)
def test_depth_of_a_table_from_above_keeps_a_plain_box(tables, tmp_path):
    """All matches of a pair lie at nearly one distance."""
    write = lambda i, low: write_wall(tmp_path / f"in/{i}", low, low + 0.3, millimetres, box=12)
    truths = [write(i, low) for i, low in enumerate(tables)]
    convert(tmp_path)
    assert_labels(tmp_path, truths, 0.3)


@pytest.mark.expensive
@pytest.mark.parametrize(
    "unit, lows",
    [(10, (30,)), (1000, (30, 41)), ("mm", (30,)), *long_only((10, (30, 41)), ("mm", (30, 41)))],
    ids=str,
)
def test_a_narrow_range_in_an_unusual_unit(unit, lows, tmp_path):
    encode = millimetres if unit == "mm" else times(unit)
    truths = [write_wall(tmp_path / f"in/{low}", low, low + 2, encode) for low in lows]
    assert not warnings_in(convert(tmp_path))
    assert_labels(tmp_path, truths, 0.1)


@pytest.mark.expensive
@pytest.mark.parametrize("factors", [(128, 100, 128), *long_only(((256, 16, 256),))], ids=str)
def test_a_set_that_mixes_units_keeps_them(factors, tmp_path):
    write = lambda i: write_wall(tmp_path / f"in/{i}", 10, 25 + i, times(factors[i]), 800)
    truths = [write(i) for i in range(3)]
    said = convert(tmp_path)
    assert_labels(tmp_path, truths, 0.04)
    (warning,) = warnings_in(said)
    assert f"div:{factors[0]} (2 pairs)" in warning and f"div:{factors[1]} (1 pair)" in warning


def test_convert_keeps_that_kittis_labels_are_sparse(tmp_path):
    left, right, disparity = street.pair(384, 192)
    labels = np.uint16(256 * disparity * (lidar(left.depth) > 0))
    files = {"image_2": left.image, "image_3": right.image}
    for name, pixels in (files | {"disp_occ_0": labels, "disp_noc_0": labels}).items():
        (tmp_path / "in/training" / name).mkdir(parents=True)
        cv2.imwrite(str(tmp_path / "in/training" / name / "000000_10.png"), pixels)
    write_pair(tmp_path / "in/dense", left.image[::-1], right.image[::-1], 256 * disparity[::-1])
    convert(tmp_path)
    assert [pair.sparse for pair in list_pairs(tmp_path / "out")] == [False, True]
