"""dataset.py: which samples are drawn, their geometry and size, and bad instances."""

import shutil
from itertools import islice

import numpy as np
import pytest
from moge_files import SIZE, exact_depth, frames, put_meta
from moge_files import scenes as scenes
from moge_files import truth as truth

from common import data
from common.config import Config, read
from common.files.images import write_png16
from moge import readers
from moge.augment import draw_view
from moge.dataset import MoGeDataset, section_of
from moge.draw import unproject
from moge.tools import data as tools

SECTION = read("moge/configs/default.yaml").data
SECTION |= {"image_augmentation": [], "fov_range_relative": [0.5, 1.0]}


def dataset(*entries, seed=0, normals=True, **section) -> MoGeDataset:
    """entries: paths, or keys of an entry."""
    listed = []
    for entry in entries:
        entry = entry if isinstance(entry, dict) else {"path": str(entry)}
        listed.append({"label_type": "synthetic"} | entry)
    return MoGeDataset(SECTION | section | {"datasets": listed}, seed, normals)


def test_pixels_of_any_view_unproject_to_the_exact_scene(scenes, truth):
    made = dataset(scenes)
    errors, mirrored = [], set()
    for position in range(12):
        width, height = [(90, 70), (64, 96), (128, 96), (60, 60)][position % 4]
        sample = made.read((position, width, height))
        item = int(sample["name"][-4:])
        rng = data.rng(0, position, 0, 0)
        K = truth[item]["intrinsics"].astype(np.float32)
        _, R = draw_view(K, width / height, 0.5, (1, 179), (0.5, 1.0), rng)
        flip = bool(rng.choice([True, False]))
        mirrored.add(flip)
        depth = np.ascontiguousarray(sample["depth"][:, ::-1]) if flip else sample["depth"]
        points = unproject(depth, sample["intrinsics"])[np.isfinite(depth)] @ R
        exact = exact_depth(truth[item], points.astype(np.float64))
        errors.append(np.abs(points[:, 2] / exact - 1))
    errors = np.concatenate(errors)
    assert mirrored == {True, False}
    assert np.median(errors) < 2e-4 and (errors < 0.01).mean() > 0.94


def test_one_set_is_gone_through_in_epochs_and_several_are_drawn_by_weight(scenes):
    one = dataset(scenes, normals=False)
    names = [one.read((position, 32, 32))["name"] for position in range(8)]
    assert len(set(names[:4])) == len(set(names[4:])) == 4
    val = {"path": str(scenes), "index": ".val.txt", "label_type": "sfm", "weight": 1}
    two = dataset({"path": str(scenes), "weight": 3}, val, {"path": "nowhere", "weight": 0})
    labels = [two.source_of(position).label_type for position in range(120)]
    assert 15 <= labels.count("sfm") <= 46
    assert two.label_types == {"sfm", "synthetic"} and len(two) == 6


def test_each_data_set_overrides_what_it_names(scenes):
    own = {"path": str(scenes), "depth_unit": 2.0, "fov_range_absolute": [10, 25]}
    sample = dataset(own, fov_range_relative=[1.0, 1.0]).read((0, 64, 48))
    plain = dataset(scenes, fov_range_relative=[1.0, 1.0], normals=False).read((0, 64, 48))
    fov = lambda sample: np.rad2deg(2 * np.arctan(0.5 / sample["intrinsics"][0, 0]))
    assert fov(sample) <= 25 + 1e-3 < 30 < fov(plain)
    assert sample["is_metric"] and not plain["is_metric"]
    doubled = dataset({"path": str(scenes), "depth_unit": 2.0}, fov_range_relative=[1.0, 1.0])
    np.testing.assert_allclose(doubled.read((0, 64, 48))["depth"], 2 * plain["depth"], rtol=1e-6)
    assert sample["normal"].dtype == np.float16 and "normal" not in plain


def test_cubic_interpolation_changes_the_images_a_little_and_nothing_else(scenes):
    usual = dataset(scenes).read((0, 128, 96))
    cubic = dataset(scenes, interpolation="cubic").read((0, 128, 96))
    assert 0 < np.abs(cubic["image"].astype(int) - usual["image"]).mean() < 2.55  # 1 %
    np.testing.assert_array_equal(cubic["depth"], usual["depth"])
    with pytest.raises(ValueError, match=r"data\.interpolation"):
        dataset(scenes, interpolation="linear")


def test_all_images_of_a_step_have_one_size(scenes):
    cfg = Config({"batch_size": 2, "accumulation": 2, "overfit": False})
    made = dataset(scenes, area_range=[2000, 8000])
    sizes = set()
    for step in range(40):
        batches = list(islice(made.plan(cfg, 4 * step), 2))
        keys = [key for batch in batches for key in batch]
        assert [len(batch) for batch in batches] == [2, 2]
        assert [key[0] for key in keys] == list(range(4 * step, 4 * step + 4))
        assert len({key[1:] for key in keys}) == 1
        sizes.add(keys[0][1:])
    assert len(sizes) > 30
    areas = [width * height for width, height in sizes]
    assert 1800 < min(areas) < max(areas) <= 8000
    wide = {"path": str(scenes), "aspect_ratio_range": [3.0, 3.0]}
    width, height = dataset(wide).size_of(range(4), 0)
    assert width / height == pytest.approx(3, rel=0.02)


def test_kept_views_come_again_whatever_their_size(scenes):
    """`data.samples`: so many are drawn and repeated, also where images have any size."""
    cfg = Config({"batch_size": 2, "accumulation": 1, "overfit": False})
    made = dataset(scenes, samples=4, area_range=[2000, 8000])
    names = [made.read(key)["name"] for batch in islice(made.plan(cfg, 0), 20) for key in batch]
    assert len(names) == 40 and len(made.kept) == 4
    made = dataset(scenes, samples=3, normals=False)
    views = [made.read((position, 28, 28))["image"].tobytes() for position in range(30)]
    assert len(set(views[:3])) == 3 and set(views[3:]) == set(views[:3])


def test_data_sets_may_share_a_list_to_exclude(tmp_path):
    entries = []
    for name in ("one", "two"):
        tools.convert(frames(tmp_path / name, "ab"), tmp_path / f"set_{name}")
        entries.append({"path": str(tmp_path / f"set_{name}"), "label_type": "sfm"})
        entries[-1]["exclude"] = str(tmp_path / "bad.txt")
    (tmp_path / "bad.txt").write_text("one/b\n")
    section = section_of(tmp_path / "set_one")
    assert len(MoGeDataset(section | {"datasets": entries})) == 3
    with pytest.raises(ValueError, match=r"bad\.txt"):
        MoGeDataset(section | {"datasets": entries[1:]})


# ------------------------------------------------------------------------------ bad input


def put_depth(folder, dtype=np.uint16, **text):
    write_png16(folder / "depth.png", np.ones(SIZE, dtype), text)


PIXELS = [[110, 0, 64], [0, 110, 48], [0, 0, 1]]
DAMAGE = {
    "no depth": (lambda f: (f / "depth.png").unlink(), "depth.png"),
    "plain millimetres": (put_depth, "depth.png: .*data.py convert"),
    "8 bits": (lambda f: put_depth(f, np.uint8, near="1", far="2"), "depth.png: not a 16-bit"),
    "wrong range": (lambda f: put_depth(f, near="3", far="2"), "depth.png: near 3.0, far 2.0"),
    "no number": (lambda f: put_depth(f, near="x", far="2"), "depth.png: .*'x'"),
    "no camera": (lambda f: (f / "meta.json").write_text("{}"), "meta.json: no key 'intrinsics'"),
    "no JSON": (lambda f: (f / "meta.json").write_text("{"), "meta.json: "),
    "pixels": (lambda f: put_meta(f, PIXELS), "meta.json: .*not normalised"),
    "2 x 3": (lambda f: put_meta(f, PIXELS[:2]), "meta.json: .*3 x 3 finite numbers"),
    "mirrored": (lambda f: put_meta(f, [[-1, 0, 0], [0, 1, 0], [0, 0, 1]]), r"must be \[\[fx"),
    "corrupt JPEG": (lambda f: (f / "image.jpg").write_bytes(b"\xff\xd8 no image"), "image.jpg"),
}


@pytest.fixture
def two(scenes, tmp_path):
    """A set of two instances that a test may damage."""
    for name in ("0000", "0001"):
        shutil.copytree(scenes / "train" / name, tmp_path / "set" / name)
    (tmp_path / "set/.index.txt").write_text("0000\n0001\n")
    return tmp_path / "set"


@pytest.mark.parametrize("kind", DAMAGE)
def test_bad_instances_are_named_and_replaced(two, kind):
    damage, message = DAMAGE[kind]
    damage(two / "0000")
    with pytest.raises((ValueError, OSError), match=message):
        readers.read_instance(two / "0000")
    guarded = data.Guarded(dataset(two).read)
    samples = [guarded[position, 48, 40] for position in range(2)]  # an epoch: both are asked for
    assert [sample["name"] for sample in samples] == ["set/0001"] * 2
    assert sum(len(sample["bad"]) for sample in samples) >= 1


@pytest.mark.expensive
def test_instances_without_depth_are_replaced_or_end_the_run(two):
    nothing = np.full(SIZE, np.inf, np.float32)
    readers.write_depth(two / "0000" / "depth.png", nothing)
    guarded = data.Guarded(dataset(two).read)
    samples = [guarded[position, 48, 40] for position in range(6)]
    assert {sample["name"] for sample in samples} == {"set/0001"}
    assert sum(len(sample["bad"]) for sample in samples) <= 1  # no fault of the files
    readers.write_depth(two / "0001" / "depth.png", nothing)
    with pytest.raises(RuntimeError, match="no depth"):
        data.Guarded(dataset(two).read)[0, 48, 40]


@pytest.mark.parametrize("key, value", [("label_type", None), ("weight", 0), ("lable_type", "x")])
def test_wrong_entries_of_the_config_are_named(scenes, key, value):
    with pytest.raises(ValueError, match=key):
        dataset({"path": str(scenes), key: value})


def test_an_index_cannot_name_a_folder_outside_its_set(tmp_path):
    (tmp_path / ".index.txt").write_text("../other\n")
    with pytest.raises(ValueError, match="outside"):
        dataset(tmp_path).read((0, 48, 40))


@pytest.mark.expensive
def test_a_training_warns_of_depth_in_an_unlikely_unit(scenes):
    assert dataset({"path": str(scenes), "depth_unit": 1.0}).sources[0].check().startswith("synth")
    line = dataset({"path": str(scenes), "depth_unit": 1e4}).sources[0].check()
    assert "WARNING" in line and "4 metres: depth_unit may be wrong" in line  # a guess, no proof
