"""The data sets and training loops of docs/python.md, as they are printed."""

import ast
import inspect
import re

import pytest
import torch
from contract import foreign
from repetitions import one_of
from runs import ROOT, difference
from systems import SYSTEMS, tiny_data
from torch.utils.data import DataLoader, Dataset

from common.data import EpochDataset
from lbm.dataset import KubricDataset
from moge.dataset import MoGeDataset
from moge.weights import load_model
from mvdiff.dataset import MultiViewDataset
from pi3.dataset import Mixture
from stereo.dataset import StereoDataset, StereoSet


def blocks(page: str) -> list[str]:
    return re.findall(r"```python\n(.*?)```", (ROOT / "docs" / page).read_text(), re.S)


@pytest.fixture
def execute(tmp_path, tmp_path_factory, monkeypatch):
    """Runs a block outside the repository, on the tests' data; returns its variables."""
    monkeypatch.chdir(tmp_path)

    def run(block: str, **values) -> dict:
        folder = lambda found: str(tiny_data(tmp_path_factory, found[1]))
        exec(re.sub(r"data/tiny/(\w+)", folder, block), values)
        return values

    return run


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(SYSTEMS, "pi3", "lbm"))
def test_a_batch_goes_into_the_network_and_the_loss(name, execute):
    block = next(block for block in blocks("python.md") if f"from {name}.dataset" in block)
    values = execute(block)
    assert 0 < values["losses"]["loss"] < 100
    if "backward" not in block:
        values["losses"]["loss"].backward()
    gradients = [value.grad for value in values["model"].parameters() if value.grad is not None]
    assert torch.cat([grad.flatten() for grad in gradients]).norm() > 0

    dataset = values["dataset"]
    assert isinstance(dataset, Dataset) and len(list(dataset)) == len(dataset) >= 3
    epochs = []
    for epoch in (0, 1, 0):
        dataset.set_epoch(epoch)
        epochs.append([comparable(dataset[i]) for i in (0, 1, -1)])
    assert difference(epochs[0], epochs[1]) and not difference(epochs[0], epochs[2])
    assert not difference(epochs[2][-1], comparable(dataset[len(dataset) - 1]))


def comparable(sample: dict) -> dict:
    return {key: value.nan_to_num() for key, value in sample.items() if torch.is_tensor(value)}


@pytest.mark.parametrize("name", SYSTEMS)
def test_read_takes_the_documented_key_and_gives_the_documented_arrays(name, tmp_path_factory):
    dataset = small_dataset(name, tmp_path_factory)
    text = inspect.getdoc(dataset.read)
    sample = dataset.read(ast.literal_eval(re.search(r"`read\((.*?)\)`", text)[1]))
    rows = re.findall(r"^(\w[\w, ]*?)  ", text, re.M)
    assert len(rows) >= 4 and set(", ".join(rows).split(", ")) <= sample.keys()


def test_a_frozen_teacher_trains_a_student(execute):
    (block,) = [block for block in blocks("python.md") if "teacher" in block]
    torch.manual_seed(0)
    values = execute(block)
    assert 0 < values["student"].weight.grad.norm() < torch.inf
    assert not difference(values["teacher"].state_dict(), load_model("small").state_dict())


@pytest.mark.expensive
def test_lightning_trains_in_mixed_precision(execute):
    (block,) = [block for block in blocks("python.md") if "lightning" in block]
    module = execute(block)["module"]
    assert module.trainer.current_epoch == 2
    assert all(parameter.isfinite().all() for parameter in module.parameters())
    assert difference(module.model.state_dict(), load_model("small").state_dict())


def small_dataset(name: str, tmp_path_factory, containers=lambda options: options) -> EpochDataset:
    kind, folder, options = {
        "lbm": (KubricDataset, "movi_f", {"size": [64, 64], "frames": 2, "points": 16}),
        "stereo": (StereoDataset, "train", {"image_sizes": [[64, 32]], "labels": ["stereo"]}),
        "moge": (MoGeDataset, "", {"image_sizes": [[28, 28]], "image_augmentation": ["jittering"]}),
        "pi3": (Mixture, "", {"views": 2, "size": [28, 28], "weights": [1.0]}),
        "mvdiff": (MultiViewDataset, "", {"resolution": 32}),
    }[name]
    root = tiny_data(tmp_path_factory, name) / folder
    if name == "mvdiff":
        options["names"] = list(kind(root).names)
    return kind(root, **containers(options))


@pytest.mark.parametrize("name", SYSTEMS)
def test_data_sets_take_any_sequence(name, tmp_path_factory):
    right = small_dataset(name, tmp_path_factory)
    found = small_dataset(name, tmp_path_factory, foreign)
    right.set_epoch(0)
    found.set_epoch(0)
    assert not difference(comparable(found[0]), comparable(right[0]))


@pytest.mark.parametrize("name", SYSTEMS)
def test_without_set_epoch_samples_follow_the_generator_of_torch(name, tmp_path_factory):
    dataset = small_dataset(name, tmp_path_factory)
    one_pass = lambda: [comparable(sample) for sample in dataset]
    torch.manual_seed(0)
    first, second = one_pass(), one_pass()
    torch.manual_seed(0)
    assert difference(first, second) and not difference(first, one_pass())


@pytest.mark.parametrize("persistent", [False, True])
def test_workers_without_set_epoch_augment_anew(persistent, tmp_path_factory):
    dataset = small_dataset("moge", tmp_path_factory)
    options = {"persistent_workers": persistent, "multiprocessing_context": "fork"}
    loader = DataLoader(dataset, batch_size=len(dataset), num_workers=1, **options)
    (first,), (second,) = loader, loader
    assert not first["image"].equal(second["image"])


def test_persistent_workers_follow_the_epoch(tmp_path_factory):
    dataset = MoGeDataset(tiny_data(tmp_path_factory, "moge"), image_sizes=[[28, 28]])
    options = {"num_workers": 1, "persistent_workers": True, "multiprocessing_context": "fork"}
    loader = DataLoader(dataset, batch_size=len(dataset), **options)
    for epoch in range(2):
        dataset.set_epoch(epoch)
        (batch,) = loader
        assert batch["image"][1].equal(dataset[1]["image"])


def test_several_sets_are_concatenated(tmp_path_factory):
    root = tiny_data(tmp_path_factory, "stereo")
    sets = [StereoSet(str(root / part)) for part in ("train", "val")]
    dataset = StereoDataset(sets, image_sizes=[[64, 64]])
    names = [sample["name"] for sample in dataset]
    assert [name.split("/")[0] for name in names] == 4 * ["train"] + ["val"]
    assert len(set(names)) == 5


def test_moge_leaves_out_what_is_held_out_and_refuses_unknown_options(tmp_path_factory):
    root = tiny_data(tmp_path_factory, "moge")
    assert len(MoGeDataset(root)) == len((root / ".train.txt").read_text().split())
    with pytest.raises(ValueError, match="did you mean 'depth_unit'"):
        MoGeDataset(root, depth_units=1)
