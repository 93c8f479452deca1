"""A user's subclass of a data set, with a `read` of its own: python subclass.py SYSTEM OPTIONS"""

import sys
from importlib import import_module

sys.path.insert(0, "")
from common import data, dist
from lbm.dataset import KubricDataset
from moge.dataset import MoGeDataset
from mvdiff.dataset import MultiViewDataset
from pi3.dataset import Mixture
from stereo.dataset import StereoDataset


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


system = sys.argv.pop(1)
train = import_module(f"{system}.train")
open_theirs = train.open_data


def open_data(*arguments, **options):
    opened = open_theirs(*arguments, **options)
    dataset = opened[0] if isinstance(opened, tuple) else opened
    mine = {"lbm": Clips, "stereo": Pairs, "moge": Images, "pi3": Sequences, "mvdiff": Objects}
    dataset.__class__ = mine[system]
    return opened


train.open_data = open_data
dist.run(train.main)
