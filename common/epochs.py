"""Data sets for PyTorch's DataLoader, in a training loop of your own."""

import operator

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset

from . import data

STREAM = -3  # of random numbers, which train.py does not use


class EpochDataset(Dataset):
    """A data set whose sample `[i]` depends only on the seed, i and the epoch. A subclass has
    `seed`, `__len__` and `__getitem__`.
    """

    seed: int
    shared_epoch: Tensor | None = None

    def __len__(self) -> int:
        raise NotImplementedError

    def set_epoch(self, epoch: int) -> None:
        """Draw other augmentations. Call it before each epoch, the first one too."""
        if self.shared_epoch is None:  # in shared memory, so that persistent workers see it
            self.shared_epoch = torch.zeros((), dtype=torch.int64).share_memory_()
        self.shared_epoch.fill_(epoch)

    @property
    def epoch(self) -> int:
        return 0 if self.shared_epoch is None else int(self.shared_epoch)

    def checked(self, index: int) -> int:
        """The index from 0, also of a negative one. IndexError beyond the end."""
        if not -len(self) <= index < len(self):
            raise IndexError(f"sample {index} of a data set of {len(self)}")
        return operator.index(index) % len(self)

    def rng(self, index: int) -> np.random.Generator:
        """The random numbers of a sample in this epoch."""
        return data.rng(self.seed, self.checked(index), STREAM, self.epoch)

    def locate(self, index: int, counts: list[int]) -> tuple[int, int]:
        """Which of several parts with so many samples has this one, and its index in that part."""
        index = self.checked(index)
        part = int(np.searchsorted(np.cumsum(counts), index, side="right"))
        return part, index - sum(counts[:part])


def as_tensors(sample: dict, channels_first: tuple[str, ...] = ()) -> dict:
    """A sample with tensors for its arrays; the named images become (..., 3, H, W)."""
    tensors = {name: value[0] for name, value in data.stack([sample]).items()}
    return tensors | {name: tensors[name].movedim(-1, -3).contiguous() for name in channels_first}
