"""The data sets and training loops of docs/python.md, as they are printed."""

import re

import pytest
import torch
from runs import ROOT, difference
from systems import SYSTEMS, tiny_data
from torch.utils.data import DataLoader, Dataset

from lbm.dataset import KubricDataset
from moge.dataset import MoGeDataset
from mvdiff.dataset import MultiViewDataset
from pi3.dataset import Mixture
from stereo.dataset import StereoDataset, StereoSet

CLASSES = (KubricDataset, StereoDataset, MoGeDataset, Mixture, MultiViewDataset)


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


@pytest.mark.parametrize("name", SYSTEMS)
def test_a_batch_goes_into_the_network_and_the_loss(name, execute):
    (block,) = [block for block in blocks("python.md") if f"from {name}.dataset" in block]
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


def test_read_takes_the_documented_keys_and_gives_the_documented_arrays(execute):
    (block,) = [block for block in blocks("python.md") if ".read(0)" in block]
    samples = execute(block, **{kind.__name__: kind for kind in CLASSES})["samples"]
    page = (ROOT / "docs" / "python.md").read_text()
    for name in SYSTEMS:
        row = re.search(rf"^\| {name} \| (.*)", page, re.M)[1]
        assert set(re.findall(r"`(\w+)`", row)) <= samples[name].keys()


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
