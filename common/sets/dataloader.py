"""Data sets for PyTorch's DataLoader, in a training loop of your own."""

import mmap
import operator
import warnings

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset, get_worker_info

from .. import data

STREAM = -3  # a random-number stream that train.py does not use
_NO_EPOCH = (
    "set_epoch was never called, so every epoch has the same augmentation: call"
    " dataset.set_epoch(epoch) before each epoch, also under Lightning (docs/python.md), or"
    " set_epoch(0) once to keep the samples fixed"
)
_worker_has_warned = mmap.mmap(-1, 1)  # one byte that forked workers share


class EpochDataset(Dataset):
    """A data set whose sample `[i]` depends only on the seed, i and the epoch.

    Subclasses must define `seed`, `__len__` and `__getitem__`.
    """

    seed: int
    shared_epoch: Tensor | None = None
    _reads = 0  # samples read while no epoch was set

    def __len__(self) -> int:
        raise NotImplementedError

    def set_epoch(self, epoch: int) -> None:
        """Sets the epoch, which seeds the augmentation. Call before every epoch, even the first."""
        if self.shared_epoch is None:  # in shared memory, so that persistent workers see it
            self.shared_epoch = torch.zeros((), dtype=torch.int64).share_memory_()
        self.shared_epoch.fill_(epoch)

    @property
    def epoch(self) -> int:
        return 0 if self.shared_epoch is None else int(self.shared_epoch)

    def check_epoch(self) -> None:
        """Warns once if the training loop does not call `set_epoch`. Call this for every sample."""
        if self.shared_epoch is not None:
            return
        worker = get_worker_info()
        if worker is None:
            self._reads += 1
            if self._reads == len(self) + 1:  # a second epoch has begun
                warnings.warn(_NO_EPOCH, stacklevel=2)
        elif worker.id == 0 and not _worker_has_warned[0]:  # a worker may live for just one epoch
            _worker_has_warned[0] = 1
            warnings.warn(_NO_EPOCH, stacklevel=2)

    def checked(self, index: int) -> int:
        """Returns `index` as a non-negative index. Raises IndexError if it is out of range."""
        if not -len(self) <= index < len(self):
            raise IndexError(f"sample {index} is out of range for a data set of length {len(self)}")
        return operator.index(index) % len(self)

    def rng(self, index: int) -> np.random.Generator:
        """Returns the random generator for sample `index` in the current epoch."""
        index = self.checked(index)
        self.check_epoch()
        return data.rng(self.seed, index, STREAM, self.epoch)

    def locate(self, index: int, counts: list[int]) -> tuple[int, int]:
        """Maps `index` to (part, index in that part), for concatenated parts of sizes `counts`."""
        index = self.checked(index)
        part = int(np.searchsorted(np.cumsum(counts), index, side="right"))
        return part, index - sum(counts[:part])


def as_tensors(sample: dict, channels_first: tuple[str, ...] = ()) -> dict:
    """Converts a sample's arrays to tensors. Images in `channels_first` become (..., 3, H, W)."""
    tensors = {name: value[0] for name, value in data.stack([sample]).items()}
    return tensors | {name: tensors[name].movedim(-1, -3).contiguous() for name in channels_first}
