"""pi3/dataset.py: samples, their replacement, mixtures, and sequences with little or no depth."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from pi3_drone import SIZE, as_folder, drawn, poses_at
from pi3_runs import own
from pi3_scenes import write, write_co3d, write_folder, write_scannet
from tiny_pi3 import NET, X_WIDTHS

from common import data
from pi3.dataset import Mixture, open_data, prepare, unpack
from pi3.layouts.public import CO3D, ScanNet
from pi3.model import Pi3X
from pi3.options import parse
from pi3.readers import RGBDFolder
from pi3.training.pi3x_conditions import with_conditions
from pi3.training.pi3x_loss import total_loss


@pytest.mark.expensive
def test_samples_are_functions_of_their_keys(tmp_path: Path):
    readers = [RGBDFolder(write_folder(tmp_path / "own")), CO3D(write_co3d(tmp_path / "co3d"))]
    mixture = Mixture(readers, [3, 1], seed=4)

    same = lambda a, b: all(np.array_equal(a[name], b[name]) for name in a)

    keys = [(position, 3, *SIZE) for position in range(40)]
    samples = [mixture.read(key) for key in keys]
    again = Mixture(readers, [3, 1], seed=4)
    for number in (7, 0, 3):
        assert same(samples[number], again.read(keys[number]))
    assert not same(samples[0], samples[1])
    assert not same(samples[0], Mixture(readers, [3, 1], seed=5).read(keys[0]))
    assert 0.5 < np.mean([sample["has_normals"] for sample in samples]) < 0.95  # three quarters
    other = mixture.read(keys[0], attempt=1)
    assert other["has_normals"] == samples[0]["has_normals"] and not same(other, samples[0])


def test_a_sample_has_the_labels_of_its_frames(tmp_path):
    reader = RGBDFolder(write_folder(tmp_path))
    sample, plain = (Mixture([reader], augment=it).read((0, 3, *SIZE)) for it in (True, False))
    assert sample["images"].shape == (3, 42, 56, 3) and sample["images"].dtype == np.uint8
    assert np.allclose(sample["depth"], 2) and sample["poses"].dtype == np.float32
    assert np.allclose(sample["poses"][:, 0, 3], [0.1 * frame for frame in sample["frames"]])
    assert not np.array_equal(plain["images"], sample["images"])
    batch = unpack(data.stack([sample]))
    assert batch["mask"].all() and batch["images"].shape == (1, 3, 3, 42, 56)


@pytest.mark.expensive
def test_an_empty_depth_map_is_no_bad_sample(tmp_path: Path):
    """Its samples are replaced by those of the next attempts, as when they counted as bad."""
    folder = write_folder(tmp_path)
    whole = Mixture([RGBDFolder(folder)], views=2, size=SIZE)
    keys = [(position, 2, *SIZE) for position in range(6)]
    tried = [[whole.read(key, attempt)["frames"] for attempt in range(10)] for key in keys]
    assert any(1 in frames[0] for frames in tried)
    write(folder / "depth/001.png", np.zeros((96, 128), np.uint16))
    samples = Mixture([RGBDFolder(folder)], views=2, size=SIZE)
    for key, attempts in zip(keys, tried, strict=True):
        sample = data.Guarded(samples.read)[key]
        assert sample["bad"] == []
        assert sample["frames"] == next(frames for frames in attempts if 1 not in frames)
    assert all(samples[i]["mask"].all() for i in range(len(samples)))
    with pytest.raises(ValueError, match="no depth"):  # in any frame
        Mixture([RGBDFolder(folder, z_far=1.5)]).read(keys[0])


@pytest.mark.expensive
def test_a_sequence_with_too_few_frames_is_replaced(tmp_path: Path):
    root = write_scannet(tmp_path)
    shutil.copytree(root / "scene0001_00", root / "scene0002_00")
    for i in range(1, 8):
        (root / f"scene0002_00/pose/{i}.txt").unlink()
    guarded = data.Guarded(Mixture([ScanNet(root)], [1.0]).read)
    samples = [guarded[(position, 2, *SIZE)] for position in range(12)]
    assert {sample["sequence"] for sample in samples} == {"scene0001_00"}
    reasons = {reason for sample in samples for reason in sample["bad"]}
    assert len(reasons) == 1 and f"{root}/scene0002_00" in reasons.pop()
    shutil.rmtree(root / "scene0001_00")  # nothing else to take
    guarded = data.Guarded(Mixture([ScanNet(root)], [1.0]).read)
    with pytest.raises(RuntimeError, match="scene0002_00"):
        guarded[(0, 2, *SIZE)]


def test_a_list_to_exclude_must_match_unless_sets_share_it(tmp_path):
    for name in "ab":
        write_folder(tmp_path / "own" / name)
    write_scannet(tmp_path / "scannet")
    words = [*NET, f"data.folder.root={tmp_path / 'own'}", "data.weights.folder=1"]
    words += [f"data.scannet.root={tmp_path / 'scannet'}", "data.weights.scannet=1"]
    words += ["data.weights.tartanair=0", "data.weights.co3d=0"]
    words += [f"val.samples.{name}=0" for name in ("tartanair", "co3d", "scannet", "folder")]
    words += [f"data.scannet.exclude={tmp_path / 'bad.txt'}"]
    (tmp_path / "bad.txt").write_text("a\n")
    with pytest.raises(ValueError, match=r"bad\.txt"):
        open_data(parse(words))
    dataset, _ = open_data(parse([*words, f"data.folder.exclude={tmp_path / 'bad.txt'}"]))
    scannet, mine = dataset.readers
    assert scannet.name(0) == "scene0001_00" and [it.name for it in mine.sequences] == ["b"]


@pytest.mark.expensive
def test_a_gap_in_the_depth_ends_neither_training_nor_validation(tmp_path):
    _, *both = own(as_folder(tmp_path, poses_at(range(40)), empty=range(16, 24)))
    for samples in both:
        (sample,) = drawn(samples, 24, 1)
        assert 12 < sample["depth"].any((1, 2)).sum() < 24


def test_a_sequence_of_empty_frames_is_refused(tmp_path):
    _, samples, _ = own(as_folder(tmp_path, poses_at(range(4)), empty=range(4)))
    with pytest.raises(ValueError, match="no depth"):
        drawn(samples)


@pytest.mark.expensive
@pytest.mark.parametrize("unit", [1, 0.001])
def test_without_depth_only_a_waiting_car_trains_no_translation(tmp_path, unit):
    jitter = np.random.default_rng(0).normal(0, 0.002, 100)
    poses = poses_at(unit * (np.arange(100).clip(max=50) + jitter))
    samples = drawn(own(as_folder(tmp_path, poses, None))[1], 2, 20)
    waits = [min(sample["frames"]) >= 50 for sample in samples]
    assert any(waits) and not all(waits)
    assert [not np.ptp(sample["poses"], axis=0).any() for sample in samples] == waits


@pytest.mark.expensive
def test_empty_views_and_scenes_without_depth_give_pi3x_finite_gradients(tmp_path):
    def parts_of(root, count):
        cfg, samples, _ = own(root, "model.network=pi3x", "conditions.plain=0", *given)
        read = with_conditions(samples.read, cfg)
        return cfg, [read((position, 3, *SIZE)) for position in range(count)]

    given = "conditions.depths=1", "conditions.poses=1"
    cfg, parts = parts_of(as_folder(tmp_path / "gap", poses_at(range(3)), empty=[1]), 2)
    _, posed = parts_of(as_folder(tmp_path / "posed", poses_at(range(3)), None), 1)
    assert not any(posed[0]["uses"]["depths"])
    parts[0]["uses"]["depths"] = [not depth.any() for depth in parts[0]["depth"]]
    parts[1]["uses"]["depths"] = [True] * 3
    model = Pi3X(**X_WIDTHS)
    for chosen in (parts + posed, posed):
        batch = prepare(data.stack(chosen), cfg)
        assert not batch["mask"].flatten(2).any(2).all(1).any()
        losses = total_loss(model(batch["images"], batch["conditions"]), batch, cfg.loss)
        losses["loss"].backward()
        assert losses["loss"].isfinite()
        assert all(it.grad.isfinite().all() for it in model.parameters() if it.grad is not None)
        assert (losses["metric"] > 0) == (losses["depth"] > 0) == (chosen is not posed)
