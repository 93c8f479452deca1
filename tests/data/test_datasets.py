"""The five data set classes in Python: any container as an argument, and a subclass's `read`."""

from collections.abc import Sequence
from importlib import import_module
from types import MappingProxyType

import pytest
import runs
from repetitions import LARGEST, all_but
from systems import NAMES, SYSTEMS, tiny_data

from common import data
from lbm.dataset import KubricDataset
from moge.dataset import MoGeDataset, section_of
from mvdiff.dataset import MultiViewDataset
from mvdiff.readers import list_objects
from pi3.dataset import Mixture
from pi3.readers import find_reader
from stereo.dataset import StereoDataset, StereoSet


class Foreign(Sequence):
    """Like the lists of Hydra and OmegaConf, it refuses NumPy's integers."""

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


# ------------------------------------------------------------------------------ subclasses


class Clips(KubricDataset):
    """Every clip twice, the second time darker."""

    def __len__(self):
        return 2 * len(self.names)

    def read(self, position, attempt=0):
        index = data.epoch_item(self.seed, position + attempt, len(self))
        is_dark, item = divmod(index, len(self.names))
        sample = self.sample(self.names[item], data.rng(self.seed, position, attempt))
        return sample | {"video": sample["video"] // (1 + is_dark)}


class Objects(MultiViewDataset):
    """Every object twice."""

    def __len__(self):
        return 2 * len(self.names)

    def read(self, position, attempt=0):
        index = data.epoch_item(self.seed, position + attempt, len(self))
        return self.load(self.names[index // 2], data.rng(self.seed, position, attempt))


class Pairs(StereoDataset):
    """Every other sample is the first pair."""

    def read(self, position, attempt=0):
        if position % 2 == 0:
            return super().read(position, attempt)
        source = self.sets[0]
        return self.sample(source, source.pairs[0], self.crop_at(0), data.rng(0, position, attempt))


class Images(MoGeDataset):
    """Every other sample is the first image."""

    def read(self, key, attempt=0):
        position, *size = key
        if position % 2 == 0:
            return super().read(key, attempt)
        return self.view(self.sources[0], 0, size, data.rng(0, position, attempt))


class Sequences(Mixture):
    """Every other sample is of the first sequence."""

    def read(self, key, attempt=0):
        position, views, *size = key
        if position % 2 == 0:
            return super().read(key, attempt)
        return self.sample(self.readers[0], 0, views, tuple(size), data.rng(0, position, attempt))


SUBCLASSES = {"lbm": Clips, "stereo": Pairs, "moge": Images, "pi3": Sequences, "mvdiff": Objects}


@pytest.mark.expensive
@pytest.mark.parametrize("name", all_but(SYSTEMS, long=LARGEST))
def test_a_subclass_with_its_own_read(name, tmp_path, tmp_path_factory, monkeypatch, capsys):
    train = import_module(f"{name}.train")
    sets = import_module(f"{name}.training.sets")
    open_theirs = sets.open_data
    keys = []

    class Noting(SUBCLASSES[name]):
        def read(self, key, attempt=0):
            keys.append(key)
            return super().read(key, attempt)

    def open_data(*arguments, **options):
        opened = open_theirs(*arguments, **options)
        (opened[0] if isinstance(opened, tuple) else opened).__class__ = Noting
        return opened

    monkeypatch.setattr(sets, "open_data", open_data)
    options = {"workers": 0, "vis_every": 0, "accumulation": 1, "batch_size": 4, "max_steps": 2}
    _, *words = SYSTEMS[name].words(tiny_data(tmp_path_factory, name), tmp_path, options)
    assert runs.call(train.main, *words) == 0
    assert len(set(keys)) >= 2 and runs.metrics(tmp_path)[2]["train/bad_samples"] == 0
    assert "missing in some training samples" not in capsys.readouterr().out
