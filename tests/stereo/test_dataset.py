"""stereo/dataset.py: samples, mixtures of sets, and what happens to bad pairs and wrong options."""

import shutil

import numpy as np
import pytest
from repetitions import one_of
from runs import ROOT
from stereo_pairs import FORMS, dataset_of, open_set, put_form
from stereo_pairs import pairs as pairs
from stereo_pairs import three as three
from stereo_trees import put

from common import config, data
from stereo import augment
from stereo.dataset import AUGMENTATIONS, open_held_out, open_sets
from stereo.eval import score
from stereo.readers import list_pairs, read_truth, read_views
from stereo.tools import data as tools


def mismatch(left: np.ndarray, right: np.ndarray, disparity: np.ndarray) -> float:
    """Median difference, in grey levels, of the left pixels and those that the disparities assign
    to them.
    """
    y, x = np.nonzero(disparity)
    match = np.rint(x - disparity[y, x]).astype(int)
    difference = left[y, x].astype(int) - right[y, match.clip(0)]
    return float(np.median(np.abs(difference[match >= 0])))


def test_samples_match_and_are_functions_of_seed_and_position(pairs):
    geometry = ["disparity_stretching", "flipping", "vertical_flipping"]
    sizes = {"image_sizes": [[96, 64], [64, 64]]}
    dataset = dataset_of(open_set(pairs / "train", image_augmentation=geometry), **sizes)
    good, wrong = [], []
    for position in range(12):
        sample = dataset.read(position)
        left, right, truth = (sample[key] for key in ("left_image", "right_image", "disparity"))
        assert left.shape[:2] == dataset.crop_at(position // 2) == truth.shape
        assert left.dtype == np.uint8 and truth.dtype == np.float32 and truth.max() < 64
        assert np.array_equal(truth > 0, sample["disparity_mask"])
        good.append(mismatch(left, right, truth))
        wrong.append(mismatch(left, right, 0.7 * truth))
    assert np.mean(good) < 0.6 * np.mean(wrong)
    assert len({dataset.crop_at(step) for step in range(20)}) == 2

    everything = open_set(pairs / "train", image_augmentation=AUGMENTATIONS)
    first, again = dataset_of(everything, **sizes), dataset_of(everything, **sizes)
    other = dataset_of(everything, seed=1, **sizes)
    for position in (0, 5):
        a, b, c = first.read(position), again.read(position), other.read(position)
        assert all(np.array_equal(a[key], b[key]) for key in a)
        assert not np.array_equal(a["left_image"], c["left_image"])


@pytest.mark.expensive
def test_sets_have_their_shares_and_a_set_alone_its_epochs(pairs):
    entries = [
        {"path": str(pairs / "train"), "name": "a", "weight": 3},
        {"path": str(pairs / "val"), "name": "b", "label_type": "invalid", "weight": 1},
    ]
    dataset = dataset_of(open_sets(entries), labels=["stereo", "invalid"])
    samples = [dataset.read(position) for position in range(120)]
    second = [sample for sample in samples if sample["name"].startswith("b/")]
    assert 15 < len(second) < 45 and {sample["label"] for sample in second} == {1}
    (alone,) = open_set(pairs / "train")
    assert alone.weight == 2  # the square root of 4 pairs
    names = [dataset_of([alone]).read(position)["name"] for position in range(8)]
    assert len(set(names[:4])) == len(set(names[4:])) == 4


def test_truth_beyond_the_largest_disparity_is_hidden_and_not_clipped(pairs):
    whole = dataset_of(open_set(pairs / "train")).read(0)["disparity"]
    sample = dataset_of(open_set(pairs / "train"), max_disparity=4).read(0)
    assert 0 < sample["disparity_mask"].mean() < 1
    assert np.array_equal(sample["disparity"] > 0, (whole > 0) & (whole < 4))


def test_stereo_augmentation_may_be_a_switch(pairs):
    (source,) = open_set(pairs / "train", image_augmentation=["eraser"], stereo_augmentation=True)
    assert source.augment == {"eraser", "disparity_stretching", "flipping", "vertical_flipping"}
    (source,) = open_set(pairs / "train", stereo_augmentation=["misalignment"])
    assert source.augment == {"misalignment"}


def test_the_switch_flips_both_ways_with_the_truth_of_the_left_view_alone(pairs, tmp_path):
    shutil.copytree(pairs / "train", tmp_path / "set")
    shutil.rmtree(tmp_path / "set/right/disparity")
    (source,) = open_set(tmp_path / "set", stereo_augmentation=True)
    source.augment.remove("disparity_stretching")
    always = {"flip_probability": 1.0, "vertical_flip_probability": 1.0}
    sample = dataset_of([source], image_sizes=[[128, 96]], **always).read(0)
    pair = next(pair for pair in source.pairs if sample["name"].endswith(pair.name))
    left, right = read_views(pair)
    assert np.array_equal(sample["left_image"], right[::-1, ::-1])
    assert np.array_equal(sample["right_image"], left[::-1, ::-1])
    truth = augment.right_view_disparity(read_truth(pair))[::-1, ::-1]
    assert np.array_equal(sample["disparity"], truth) and (truth > 0).mean() > 0.5


def test_folders_inside_the_path_are_named(pairs):
    """And the log says if pairs cannot be flipped."""
    (source,) = open_set(pairs, stereo_augmentation=["flipping"], split="all")
    assert str(source).endswith("6 pairs in train, val, disparity codec: fsd")
    source.pairs = [pair._replace(right_disparity="") for pair in source.pairs]
    assert "not flipped" in str(source)


def names_of(pairs) -> list[str]:
    return [pair.name for pair in pairs]


def test_the_published_mix_finds_its_sets_and_holds_out_scenes(tmp_path, monkeypatch):
    mix = config.read(ROOT / "stereo/configs/mix.yaml")
    for entry in mix.data.datasets:
        form = {"hrvs": "middlebury eth3d"}.get(entry.name, entry.format)
        put_form(tmp_path / entry.path, form.removesuffix("_clean"))
    for scene, name in (("0041", "spring"), ("00008", "unrealstereo4k")):
        for path, content in FORMS[name][1].items():
            path = path.replace("0001/", f"{scene}/").replace("00000/", f"{scene}/")
            put(tmp_path / "data" / name / path, content)
    monkeypatch.chdir(tmp_path)
    sets = {source.name: source for source in open_sets(mix.data.datasets)}
    assert len(sets) == 13 and all(source.weight == 1 for source in sets.values())
    assert names_of(sets["spring"].pairs) == ["train/0001/0001"]
    assert names_of(sets["unrealstereo4k"].pairs) == ["00000/00001"]
    (held_out,) = open_sets(mix.val.datasets, split="test")
    assert "train/0041/frame_left" in held_out.pairs[0].left
    with pytest.raises(ValueError, match="folder is named 33"):  # YAML's 0041 without quotes
        open_sets([{"path": "data/spring", "exclude": [0o41]}])


# ------------------------------------------------------------------------------ bad input

VIEW, TRUTH = "right/rgb/0001.png", "left/disparity/0001.png"
BLACK = np.zeros((80, 100, 3), np.uint8)


FAULTS = {  # {what is wrong: (file, what it holds, what its message must say)}
    "size": (VIEW, BLACK[:, :90], "0001.png: 90x80.*100x80"),
    "truncated": (VIEW, None, VIEW),
    "size of the truth": (TRUTH, BLACK[:40], "0001.png: 100x40.*100x80"),
    "no truth": (TRUTH, BLACK, "0001.png: too few disparities|hardly any pixel"),
    "one channel": (TRUTH, BLACK[..., 0] + np.uint16(2560), "uint16.*`codec`"),
    "16 bits": (TRUTH, BLACK.astype(np.uint16), "8 bits"),
}


def test_labels_beyond_the_limit_name_its_option(three):
    dataset = dataset_of(open_set(three))
    dataset.max_disparity = 0.01
    (source,) = dataset.sets
    with pytest.raises(ValueError, match=r"data\.max_disparity"):
        dataset.sample(source, source.pairs[1], (64, 64), np.random.default_rng(0))


@pytest.mark.expensive
@pytest.mark.parametrize("what", one_of(FAULTS, "truncated", "no truth"))
def test_a_bad_pair_is_named_replaced_and_counted(three, what):
    name, content, message = FAULTS[what]
    put(three / name, (three / name).read_bytes()[:5000] if content is None else content)
    dataset = dataset_of(open_set(three))
    (source,) = dataset.sets
    with pytest.raises((ValueError, OSError), match=message):
        dataset.sample(source, source.pairs[1], (64, 64), np.random.default_rng(0))
    samples = [data.Guarded(dataset.read)[position] for position in range(6)]
    reasons = [reason for sample in samples for reason in sample["bad"]]
    assert bool(reasons) == (what != "no truth")  # which is no damage
    assert all("0001" in reason for reason in reasons)
    assert all(sample["disparity_mask"].any() for sample in samples)
    result = score(lambda left, right, truth: truth, source.pairs)
    assert result["images"] == 2
    assert list(result["unreadable"]) == ([] if what == "no truth" else ["0001"])
    bad = tools.check(list_pairs(three), out=str(three / "sheet.png"))
    assert any("0001" in line for line in bad)


@pytest.mark.parametrize("gone", ["left/disparity", "right/rgb", ""])
def test_a_folder_without_pairs_is_refused_at_once(three, gone):
    shutil.rmtree(three / gone)
    message = "format 'folder'" if gone else "no such folder"
    with pytest.raises((ValueError, FileNotFoundError), match=message):
        open_set(three, format="folder")


@pytest.mark.parametrize(
    "entry, message",
    [
        ({"wieght": 2}, "'wieght'"),
        ({"format": "kity"}, "format 'kity'.*sceneflow"),
        ({"image_augmentation": ["jiterring"]}, "'jiterring'}: use .*jittering"),
        ({"split": "val"}, "split 'val'"),
        ({"jitter": "wild"}, "mild or raft"),
        ({"mask": "nocc"}, "mask 'nocc'"),
        ({"sparse": "flase"}, "sparse"),
        ({"x_offset": -4}, "x_offset"),
        *[({"codec": it}, f"codec '{it}'") for it in ("fds", "fsd:RBG", "value:4", "div:0", "div")],
    ],
)
def test_wrong_entries_of_a_data_set_are_named(three, entry, message):
    with pytest.raises(ValueError, match=message):
        open_set(three, **entry)


def test_wrong_sizes_labels_and_probabilities_are_named(three):
    with pytest.raises(ValueError, match="100x64"):
        dataset_of(open_set(three), image_sizes=[[100, 64]])
    with pytest.raises(ValueError, match="label_type 'depth'"):
        dataset_of(open_set(three, label_type="depth"))
    with pytest.raises(ValueError, match="flip_probability"):
        dataset_of(open_set(three), flip_probability=50)


def test_validation_with_noc_needs_every_mask(tmp_path):
    for name in "ab":
        put_form(tmp_path / name, "middlebury")
    cfg = config.read(ROOT / "stereo/configs/default.yaml")
    cfg.val.datasets = [{"path": str(tmp_path), "mask": "noc"}]
    assert len(open_held_out(cfg)[0].pairs) == 2
    (tmp_path / "b/scene/mask0nocc.png").unlink()
    with pytest.raises(ValueError, match=r"1 of 2 pairs.*mask: all"):
        open_held_out(cfg)
