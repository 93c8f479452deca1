"""The data sets take any sequence or mapping, such as those of Hydra."""

from collections.abc import Sequence
from types import MappingProxyType

import pytest
import runs
from systems import NAMES, tiny_data

from lbm.dataset import KubricDataset
from moge.dataset import MoGeDataset, section_of
from mvdiff.dataset import MultiViewDataset
from mvdiff.readers import list_objects
from pi3.dataset import Mixture
from pi3.readers import find_reader
from stereo.dataset import StereoDataset, StereoSet


class Foreign(Sequence):
    """Like OmegaConf's list, it refuses NumPy's integers."""

    def __init__(self, items):
        self.items = items

    def __len__(self):
        return len(self.items)

    def __getitem__(self, index):
        if not isinstance(index, int | slice):
            raise TypeError(f"an index of {type(index)}")
        return self.items[index]


def foreign(value):
    if isinstance(value, dict):
        return MappingProxyType({key: foreign(item) for key, item in value.items()})
    return Foreign([foreign(item) for item in value]) if isinstance(value, list) else value


def first(dataset) -> dict:
    dataset.set_epoch(0)
    return dataset[0]


def samples(name, root, wrap) -> list[dict]:
    if name == "lbm":
        return [first(KubricDataset(root / "movi_f", size=wrap([32, 32]), frames=2, points=4))]
    if name == "stereo":
        options = wrap({"image_augmentation": ["jittering"], "without": ["y"]})
        sets = wrap([StereoSet(root / "train", **options)])
        dataset = StereoDataset(sets, labels=wrap(["stereo"]), image_sizes=wrap([[64, 32]]))
        return [first(dataset), dataset.read(0)["name"]]
    if name == "moge":
        options = {"image_sizes": [[56, 42]], "fov_range_relative": [0.5, 1.0]}
        section = wrap(section_of(root, **options))
        return [first(MoGeDataset(root, **wrap(options))), first(MoGeDataset(section))]
    if name == "pi3":
        dataset = Mixture(wrap([find_reader(root)]), wrap([1.0]), views=2, size=wrap([42, 28]))
        return [first(dataset), dataset.read((0, 2, 42, 28))["frames"]]
    return [first(MultiViewDataset(root, wrap(list(list_objects(root))), resolution=32))]


@pytest.mark.parametrize("name", NAMES)
def test_other_containers_give_the_same_samples(name, tmp_path_factory):
    root = tiny_data(tmp_path_factory, name)
    expected = samples(name, root, lambda value: value)
    assert runs.difference(samples(name, root, foreign), expected) == []
