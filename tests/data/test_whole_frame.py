"""Fine-tuning samples show all of a frame, in the shape that inference gives it."""

from importlib import import_module
from itertools import chain, islice
from pathlib import Path

import invariances
import numpy as np
import pytest
from invariances import CHANGES
from repetitions import one_of
from runs import ROOT

from lbm.dataset import KubricDataset
from moge.dataset import MoGeDataset
from pi3.dataset import plan
from pi3.nets.geometry import inference_size

PORTRAIT, LANDSCAPE, WIDE = (90, 160), (120, 90), (200, 60)  # width and height
SHAPES = pytest.mark.parametrize("shape", [PORTRAIT, LANDSCAPE, WIDE])

# Each pixel or point has the number of its cell in a grid of 10 x 10, from 1
CLASSES = """
import numpy as np

def frame(width, height, centre=0.5):
    y, x = np.mgrid[:height, :width]
    focal = max(width, height)
    K = [[focal, 0, centre * width - 0.5], [0, focal, height / 2 - 0.5], [0, 0, 1]]
    return {
        "image": np.zeros((height, width, 3), np.uint8),
        "depth": np.ones((height, width), np.float32),
        "intrinsics": np.array(K),
        "cell": 1 + 10 * (10 * y // height) + 10 * x // width,
    }

def moge(*shape):
    return frame(*shape)

def pi3(*shape):
    return [frame(*shape) | {"pose": np.eye(4)} for _ in range(4)]

def lbm(width, height, appear=0):
    y, x = np.mgrid[0.5:10, 0.5:10].reshape(2, -1) / 10
    return {
        "video": np.zeros((6, height, width, 3), np.uint8),
        "tracks": np.tile(np.c_[x * width, y * height], (6, 1, 1)),
        "visible": np.arange(6)[:, None] >= np.resize(appear, 100),
        "cell": 1 + np.arange(100),
    }
"""
SMALL = {
    "lbm": "model.input_size=[48,64] data.aug_scale=0.1 data.frames=6 data.points=100",
    "moge": "batch_size=2 accumulation=1 data.image_augmentation=[]",
    "pi3": "batch_size=4 data.image_num_range=[2,2]",
}


def opened(system: str, folder: Path, items: list[tuple], options: str, config="own.yaml"):
    """The config and the training set for a class with these items: arguments of CLASSES."""
    (folder / "mine.py").write_text(f"{CLASSES}\nSet = [{system}(*item) for item in {items}]\n")
    file = ROOT / system / "configs" / config
    words = ["--config", str(file), "--data", f"{folder}/mine.py:Set"]
    words += [f"workspace={folder}/run", *SMALL[system].split(), *options.split()]
    cfg = import_module(f"{system}.train").parse(words)
    dataset = import_module(f"{system}.dataset").open_data(cfg)
    return cfg, dataset[0] if system == "pi3" else dataset


def batches(system: str, cfg, dataset, steps: int) -> list[list[dict]]:
    keys = plan(cfg, 0) if system == "pi3" else dataset.plan(cfg, 0)
    return [[dataset.read(key) for key in it] for it in islice(keys, steps * cfg.accumulation)]


def samples_of(system: str, cfg, dataset, steps: int) -> list[dict]:
    return list(chain(*batches(system, cfg, dataset, steps)))


def size_of(sample: dict) -> tuple[int, int]:
    return sample["depth"].shape[:-3:-1]


def cells_of(samples) -> set[int]:
    return {cell for sample in samples for cell in np.unique(sample["cell"]).tolist()} - {0}


# ------------------------------------------------------------------------------ moge and pi3


@pytest.mark.parametrize("system", ["moge", "pi3"])
@pytest.mark.parametrize(("init", "shape"), [("small", PORTRAIT), ("base", WIDE)])
def test_samples_have_the_shape_of_the_frame(system, init, shape, tmp_path):
    cfg, dataset = opened(system, tmp_path, [shape], f"init={init}")
    samples = samples_of(system, cfg, dataset, 5)
    pixels = {"small": 112 * 84, "base": 224 * 168}[init]
    (size,) = set(map(size_of, samples))
    if system == "pi3":
        assert size == inference_size(shape, pixels) == tuple(cfg.val.resolution)
    else:
        assert size[0] / size[1] == pytest.approx(shape[0] / shape[1], rel=0.02)
        assert size[0] * size[1] == pytest.approx(pixels, rel=0.03)
    assert len(cells_of(samples)) == 100


@pytest.mark.parametrize("system", ["moge", "pi3"])
def test_the_published_networks_get_it_too(system, tmp_path, monkeypatch):
    monkeypatch.setattr("pi3.dataset.missing_weights", lambda cfg: [])
    cfg, dataset = opened(system, tmp_path, [WIDE], "init=official")
    width, height = size_of(batches(system, cfg, dataset, 1)[0][0])
    assert width / height == pytest.approx(10 / 3, rel=0.1) and width * height > 90_000


@pytest.mark.expensive
@pytest.mark.parametrize("system", ["moge", "pi3"])
def test_samples_of_4_to_3_are_as_without_the_options(system, tmp_path):
    off = "data.match_aspect=false data.whole_frame=false"
    found = []
    for options in ("init=small", f"init=small {off}"):
        found.append(batches(system, *opened(system, tmp_path, [LANDSCAPE], options), 3))
    np.testing.assert_equal(*found)


@pytest.mark.expensive
@pytest.mark.parametrize("system", one_of(["moge", "pi3"], "moge"))
@pytest.mark.parametrize("in_file", [False, True])
def test_a_given_size_is_used_and_still_reaches_the_ends(system, in_file, tmp_path):
    key, value = ("resolution", "[56,42]") if system == "pi3" else ("image_sizes", "[[56,42]]")
    (tmp_path / "size.yaml").write_text(f"data: {{{key}: {value}}}")
    option = f"--config {tmp_path}/size.yaml" if in_file else f"data.{key}={value}"
    cfg, dataset = opened(system, tmp_path, [WIDE], f"init=small {option}")
    samples = samples_of(system, cfg, dataset, 40)
    assert set(map(size_of, samples)) == {(56, 42)} and not cfg.data.match_aspect
    assert cells_of(samples) >= set(range(41, 61))  # the two middle rows


@pytest.mark.parametrize(("more", "size"), [("", (56, 42)), ("data.match_aspect=true", (88, 26))])
def test_a_typed_size_of_moge_yields_only_to_a_typed_switch(more, size, tmp_path):
    cfg, _ = opened("moge", tmp_path, [WIDE], f"init=small data.image_sizes=[[56,42]] {more}")
    assert MoGeDataset(cfg.data).size_of(range(1), 0) == size


@pytest.mark.expensive
@pytest.mark.parametrize("system", ["moge", "pi3"])
def test_mixed_shapes(system, tmp_path):
    """A batch has one size, every shape has steps of its own, and a second opening agrees."""
    cfg, dataset = opened(system, tmp_path, [PORTRAIT, WIDE], "init=small")
    found = batches(system, cfg, dataset, 16)
    assert all(size_of(first) == size_of(second) for first, second in found)
    for item, is_portrait in ("Set[0]", True), ("Set[1]", False):
        own = [sample for sample in chain(*found) if item in sample["path"]]
        whole = [sample for sample in own if np.less(*size_of(sample)) == is_portrait]
        assert len(cells_of(whole)) == 100
        assert system == "moge" or len(whole) > 0.8 * len(own)
    again = batches(system, *opened(system, tmp_path, [PORTRAIT, WIDE], "init=small"), 2)
    np.testing.assert_equal(again, found[:2])


@pytest.mark.expensive
def test_pi3_trains_on_a_shape_that_no_step_has(tmp_path):
    """The steps take their shapes from the sequences with even numbers, of two resolutions."""
    items = [LANDSCAPE, PORTRAIT, (60, 45), LANDSCAPE] * 8
    cfg, dataset = opened("pi3", tmp_path, items, "init=small")
    assert set(dataset.shapes) == {LANDSCAPE, (60, 45)}
    paths = [sample["path"] for sample in samples_of("pi3", cfg, dataset, 40)]
    portraits = [path for path in paths if any(f"Set[{n}]" in path for n in range(1, 32, 4))]
    assert len(portraits) > 0.15 * len(paths)


def test_pi3_shows_both_sides_of_a_principal_point_off_centre(tmp_path):
    cfg, dataset = opened("pi3", tmp_path, [(*LANDSCAPE, 0.3)], "init=small")
    assert len(cells_of(samples_of("pi3", cfg, dataset, 3))) == 100


@pytest.mark.parametrize("name", ["portrait", "wide", "off_centre"])
def test_pi3_views_that_are_cut_anywhere_keep_their_camera(name, tmp_path):
    invariances.write_sequence(tmp_path / "data/a", CHANGES[name], 2)
    options = f"init=base --data {tmp_path}/data data.resolution=[112,112]"
    cfg, dataset = opened("pi3", tmp_path, [], options)
    for sample in samples_of("pi3", cfg, dataset, 2):
        view = [sample[key][0] for key in ("images", "depth", "intrinsics", "poses")]
        points = invariances.world_points(invariances.View(*view))
        assert np.median(invariances.off_surface(points)) < 0.005


# ------------------------------------------------------------------------------ lbm


def points_of(dataset, count: int) -> dict[int, set[int]]:
    """For each point of so many samples, the frames of its queries."""
    found = {}
    for sample in map(dataset.read, range(count)):
        valid = sample["valid"]
        for cell, query in zip(sample["cell"][valid], sample["queries"][valid], strict=True):
            assert sample["visible"][int(query[0]), sample["cell"] == cell].all()
            found.setdefault(int(cell), set()).add(int(query[0]))
    return found


@pytest.mark.expensive
@SHAPES
@pytest.mark.parametrize("init", one_of(["official", "base"], "base"))
def test_lbm_trains_every_point(shape, init, tmp_path):
    _, dataset = opened("lbm", tmp_path, [shape], f"init={init}")
    assert len(points_of(dataset, 20)) == 100


@pytest.mark.parametrize("resize", [False, True])
def test_lbm_in_python_fills_free_places_with_late_points(resize, tmp_path):
    (tmp_path / "mine.py").write_text(f"{CLASSES}\nSet = [lbm(64, 48, [0, 2])]\n")
    options = {"size": (48, 64), "frames": 6, "points": 100, "augment": False}
    dataset = KubricDataset(f"{tmp_path}/mine.py:Set", resize=resize, **options)
    assert len(points_of(dataset, 1)) == (100 if resize else 50)
    dataset.points = 50
    assert sorted(points_of(dataset, 1)) == list(range(1, 101, 2))


@pytest.mark.expensive
def test_the_published_recipe_of_lbm_keeps_its_crop_and_its_points(tmp_path):
    _, dataset = opened("lbm", tmp_path, [(*PORTRAIT, [0, 2])], "", "default.yaml")
    found = points_of(dataset, 20)
    assert found and all(20 < cell <= 80 and cell % 2 for cell in found)


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("appear", "places"), [([0, 2], 100), ([0, 2], 20), ([2], 100), ([0, 5], 100)]
)
def test_lbm_queries_late_points_where_they_appear(appear, places, tmp_path, monkeypatch):
    monkeypatch.setattr("lbm.dataset.photometric", lambda *_: None)  # occluders would delay them
    _, dataset = opened("lbm", tmp_path, [(*LANDSCAPE, appear)], f"data.points={places}")
    found = points_of(dataset, 40)
    for cell in (44, 46, 54, 56):  # in the middle, which every crop shows
        assert found[cell] == {appear[-1]}
