"""One scene, changes with a known answer, and each stage that the training data goes through:
convert, check, and the samples of train.py with own.yaml.
"""

import importlib
from functools import cache

import cv2
import invariances
import numpy as np
import pytest
from invariances import CHANGES, Change, unproject
from repetitions import long_only, repetition
from runs import ROOT, call

from common.files import disk
from common.files.cameras import HALF
from lbm.readers import load_frames, load_tracks
from moge.readers import read_instance
from pi3.layouts.folder import RGBDFolder
from stereo.readers import list_pairs, read_truth, read_views

pytestmark = pytest.mark.usefixtures("run_opencv_once")

FRAMES = 6
SAMPLES = 40
WRITERS = {
    "lbm": invariances.write_video,
    "stereo": invariances.write_pairs,
    "moge": invariances.write_sequence,
    "pi3": invariances.write_sequence,
}
# These leave the files of a system as they are: it has no lengths, or no poses
UNSEEN = {
    "lbm": ("unit_0.001", "unit_1000", "utm_origin"),
    "stereo": ("unit_0.001", "unit_1000", "utm_origin"),
    "moge": ("utm_origin",),
    "pi3": (),
}
# CI makes several changes at once, where none hides another or widens a tolerance
QUICK = {
    "lbm": ("portrait+12_bit",),
    "stereo": ("wide+12_bit",),
    "moge": ("wide+unit_0.001", "off_centre", "skew"),
    "pi3": ("portrait+fx_not_fy+utm_origin", "unit_0.001", "unit_1000"),
}


def table(test):
    """Parametrize by `system` and `name`. `make test-long` makes each change alone."""
    quick = [(system, name) for system, names in QUICK.items() for name in names]
    alone = [(system, name) for system in WRITERS for name in CHANGES if name not in UNSEEN[system]]
    cases = quick + long_only(*(case for case in alone if case not in quick))
    return pytest.mark.parametrize(("system", "name"), cases)(test)


def change_of(name: str) -> Change:
    """The changes whose names are joined by +."""
    fields = {}
    for part in name.split("+"):
        values = CHANGES[part]._asdict()
        fields |= {key: it for key, it in values.items() if it != getattr(Change(), key)}
    return Change(**fields)


def module(system, name):
    return importlib.import_module(f"{system}.{name}")


def convert(system, change, source, out):
    options = {"lbm": ["--frames", FRAMES]}.get(system, [])
    if system in ("moge", "pi3") and change.unit != 1:
        options = ["--depth_scale", 1]  # as its message says, to confirm metres
    assert call(module(system, "tools.data").main, "convert", source, out, *options) == 0


def in_pixels(K, shape):
    return np.asarray(K) * [[shape[1]], [shape[0]], [1]] - HALF


# ------------------------------------------------------------------------------ convert and check


def assert_converted(system, change, out):
    """The first frame, as the trainer reads it, is that of the scene."""
    true = invariances.view(change, 0.0)
    if system == "lbm":
        tracks, visible = invariances.tracks(change, FRAMES)
        coords, hidden, _ = load_tracks(out / "kubric/s_0000")
        np.testing.assert_allclose(coords.swapaxes(0, 1), tracks + 0.5, atol=1e-3)
        assert np.array_equal(~hidden.T, visible)
        image = load_frames(out / "kubric/s_0000", FRAMES)[0]
    elif system == "stereo":
        pair = list_pairs(out)[0]
        np.testing.assert_allclose(read_truth(pair), invariances.pair(change, 0.0)[2], rtol=1e-3)
        image = read_views(pair)[0]
    else:
        if system == "moge":
            instance = read_instance(out / "s/000")
            image, depth = instance["image"], instance["depth"]
            K = in_pixels(instance["intrinsics"], depth.shape)
        else:
            reader = RGBDFolder(out)
            image, stored, K, pose, *_ = reader.read(0, 0)
            depth = reader.depth(stored)
            np.testing.assert_allclose(pose, true.pose, rtol=0, atol=1e-6 * change.unit)
        np.testing.assert_allclose(depth, true.depth, rtol=1e-3)
        points = unproject(true.depth, true.K)
        off = np.linalg.norm(unproject(depth, K) - points, axis=-1)
        dropped = change.skew / true.K[0, 0] * 0.4  # what moge's convert may ignore of a skew
        assert (off / np.linalg.norm(points, axis=-1)).max() < 1e-3 + dropped
    assert np.abs(image.astype(int) - true.image).mean() < 3  # JPEG


@pytest.mark.expensive
@table
def test_convert_keeps_the_labels_and_check_accepts_them(system, name, tmp_path, capsys):
    change = change_of(name)
    disk.tell_once.cache_clear()
    out = tmp_path / "out"
    convert(system, change, WRITERS[system](tmp_path / "s", change), out)
    output = capsys.readouterr().out
    assert "Verified " in output and "WARNING" not in output
    assert_converted(system, change, out)

    words = [out / "kubric", f"data.frames={FRAMES}"] if system == "lbm" else [out]
    check = module(system, "tools.data").main
    assert call(check, "check", *words, "--out", tmp_path / "check.png") == 0
    output = capsys.readouterr().out
    assert "WARNING" not in output and "cannot tell" not in output


# ------------------------------------------------------------------------------ samples
# Here the images show where each pixel comes from: x in red, y in green, the frame in blue.


def paint(folder, change):
    width, height = change.size
    y, x = np.indices((height, width))
    for path in folder.rglob("*.png"):
        colours = x * 255 / width, y * 255 / height, np.full_like(x, 100 + 30 * int(path.stem))
        invariances.write_image(path, np.dstack(colours).round().astype(np.uint8), change.bits)
    return folder


def some_of(mask):
    """Rows and columns of pixels all over a mask."""
    return np.random.default_rng(0).choice(np.argwhere(np.asarray(mask)), 1500).T


def origin_of(image, change, known=True):
    """The frame that an image (H, W, 3) shows, and the homography from its pixels to that one's."""
    image = np.asarray(image)
    number = round((np.median(image[..., 2][image[..., 2] > 50]) - 100) / 30)
    y, x = some_of(known & (np.abs(image[..., 2] - (100.0 + 30 * number)) < 4))
    there = image[y, x, :2] * np.array(change.size) / 255
    return number, cv2.findHomography(np.float64([x, y]).T, there)[0]


def moved(places, homography):
    return cv2.perspectiveTransform(np.float64(places).reshape(-1, 1, 2), homography)[:, 0]


def pixels_of(mask, homography, change):
    """Some pixels of a mask as (rows, columns), and their places (N, 2) in the source."""
    y, x = some_of(mask)
    places = moved(np.stack([x, y], -1), homography)
    inside = ((places >= 0) & (places <= np.array(change.size) - 1)).all(-1)
    assert inside.mean() > 0.9
    return (y[inside], x[inside]), places[inside]


def look_up(values, places):
    return cv2.remap(np.float32(values), np.float32(places)[None], None, cv2.INTER_LINEAR)[0]


def check_lbm(sample, change):
    """Each check asserts that the labels are those of the scene, and returns their places."""
    tracks, _ = invariances.tracks(change, FRAMES)
    found = []
    for time in (0, FRAMES - 1):
        number, homography = origin_of(sample["video"][time], change)
        shown = np.asarray(sample["visible"][time] & sample["valid"])
        places = np.asarray(sample["tracks"][time])[shown] - 0.5
        true = moved(tracks[number], np.linalg.inv(homography))
        # Half a pixel for the published zoom (see `draw_view`), a quarter for the 8-bit colours
        assert np.abs(places[:, None] - true).max(-1).min(1).max() < 0.75
        found.append(moved(places, homography))
    return np.concatenate(found)


def check_stereo(sample, change):
    number, homography = origin_of(sample["left_image"], change)
    pixels, places = pixels_of(sample["disparity_mask"], homography, change)
    true = look_up(invariances.pair(change, float(number))[2], places)
    found = np.asarray(sample["disparity"])[pixels]
    matches = moved(np.stack([pixels[1] - found, pixels[0]], -1), homography)
    assert np.median(np.abs((places - matches)[:, 0] / true - 1)) < 0.01
    return places


def point_pairs(image, depth, K, change):
    """The true view, a sample's points (N, 3), the true ones in that view, and their places."""
    depth = np.asarray(depth)
    known = np.isfinite(depth) & (depth > 0)
    assert known.mean() > 0.8
    number, homography = origin_of(image, change, known)
    true = invariances.views(change, FRAMES)[number]
    pixels, places = pixels_of(known, homography, change)
    K = np.asarray(K) * [[1, 0, 1], [1, 1, 1], [1, 1, 1]]  # the losses ignore a skew
    return true, unproject(depth, K)[pixels], look_up(unproject(true.depth, true.K), places), places


def assert_same_points(found, true):
    """To half a pixel of the smallest samples."""
    off = np.linalg.norm(found - true, axis=-1) / np.linalg.norm(true, axis=-1)
    assert np.median(off) < 0.005


def check_moge(sample, change):
    K = in_pixels(sample["intrinsics"], sample["depth"].shape)
    _, found, true, places = point_pairs(sample["image"], sample["depth"], K, change)
    rays = [points / np.linalg.norm(points, axis=-1, keepdims=True) for points in (found, true)]
    U, _, V = np.linalg.svd(rays[0].T @ rays[1])  # the view is turned, and perhaps mirrored
    assert_same_points(found @ U @ V, true)
    return places


def check_pi3(sample, change):
    poses = np.asarray(sample["poses"], np.float64)
    found, true_poses = [], []
    for view in zip(sample["images"], sample["depth"], sample["intrinsics"], strict=True):
        true, points, true_points, places = point_pairs(*view, change)
        assert_same_points(points, true_points)
        found.append(places)
        true_poses.append(true.pose)
    motions = [np.linalg.inv(it[0]) @ it for it in (poses, np.array(true_poses))]
    np.testing.assert_allclose(motions[0][:, :3, :3], motions[1][:, :3, :3], atol=1e-5)
    np.testing.assert_allclose(motions[0][:, :3, 3], motions[1][:, :3, 3], atol=1e-4 * change.unit)
    return np.concatenate(found)


CHECKS = {"lbm": check_lbm, "stereo": check_stereo, "moge": check_moge, "pi3": check_pi3}


def assert_right_and_whole(system, change, samples):
    """Every label is right, and some come from the outer tenth of each side of the frame."""
    places = np.concatenate([CHECKS[system](sample, change) for sample in samples]) / change.size
    assert places.min(0).max() < 0.1 and places.max(0).min() > 0.9


@pytest.fixture(scope="module")
def painted(tmp_path_factory):
    """(system, change) -> the folders of the painted source, and of its conversion."""

    @cache
    def make(system, change):
        folder = tmp_path_factory.mktemp("painted")
        source = paint(WRITERS[system](folder / "s", change), change)
        convert(system, change, source, folder / "out")
        return source, folder / "out"

    return make


def keep_colours(images, *_):
    return images


def train_samples(system, root, monkeypatch):
    words = ["--config", ROOT / system / "configs/own.yaml", "--init", "small", "--data", root]
    if system in ("stereo", "moge"):
        words.append("data.image_augmentation=[]")
    else:
        monkeypatch.setattr(f"{system}.dataset.photometric", keep_colours)
    cfg = module(system, "train").parse(list(map(str, words)))
    open_data = module(system, "dataset").open_data
    positions = range(SAMPLES)
    if system == "lbm":
        cfg.model.input_size = [96, 128]  # train.py takes it from the weights
        return map(open_data(cfg, check=False, resize=True).read, positions)
    if system == "stereo":
        return map(open_data(cfg, 1).read, positions)
    if system == "moge":
        dataset = open_data(cfg)
        return (dataset.read((it, *dataset.size_of(range(it, it + 1), it))) for it in positions)
    dataset, _ = open_data(cfg)
    return (dataset.read((position, 2, *cfg.data.resolution)) for position in positions[::2])


@repetition
@table  # `make test` checks the labels of samples while the trainers run
def test_samples_of_train_py(system, name, painted, monkeypatch):
    change = change_of(name)
    source, out = painted(system, change)
    for root in [out, source] if system in ("stereo", "pi3") else [out]:  # these need no convert
        assert_right_and_whole(system, change, train_samples(system, root, monkeypatch))
