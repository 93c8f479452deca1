"""Data sets for PyTorch's DataLoader, in a training loop of your own."""

import mmap
import operator
import warnings

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset, get_worker_info

from .. import data

STREAM = -3  # of random numbers, which train.py does not use
_NO_EPOCH = (
    "set_epoch was never called, so every epoch has the same augmentation: call"
    " dataset.set_epoch(epoch) before each epoch, also under Lightning (docs/python.md), or"
    " set_epoch(0) once to keep the samples fixed"
)
_worker_has_warned = mmap.mmap(-1, 1)  # one byte that forked workers share


class EpochDataset(Dataset):
    """A data set whose sample `[i]` depends only on the seed, i and the epoch. A subclass has
    `seed`, `__len__` and `__getitem__`.
    """

    seed: int
    shared_epoch: Tensor | None = None
    _reads = 0  # without an epoch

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

    def check_epoch(self) -> None:
        """Call it once for each sample: warns once if the training loop does not set the epoch."""
        if self.shared_epoch is not None:
            return
        worker = get_worker_info()
        if worker is None:
            self._reads += 1
            if self._reads == len(self) + 1:  # a second epoch has begun
                warnings.warn(_NO_EPOCH, stacklevel=2)
        elif worker.id == 0 and not _worker_has_warned[0]:  # a worker may only see one epoch
            _worker_has_warned[0] = 1
            warnings.warn(_NO_EPOCH, stacklevel=2)

    def checked(self, index: int) -> int:
        """The index from 0, also of a negative one. IndexError beyond the end."""
        if not -len(self) <= index < len(self):
            raise IndexError(f"sample {index} is out of range for a data set of length {len(self)}")
        return operator.index(index) % len(self)

    def rng(self, index: int) -> np.random.Generator:
        """The random numbers of a sample in this epoch."""
        index = self.checked(index)
        self.check_epoch()
        return data.rng(self.seed, index, STREAM, self.epoch)

    def locate(self, index: int, counts: list[int]) -> tuple[int, int]:
        """Which of several parts with so many samples has this one, and its index in that part."""
        index = self.checked(index)
        part = int(np.searchsorted(np.cumsum(counts), index, side="right"))
        return part, index - sum(counts[:part])


def as_tensors(sample: dict, channels_first: tuple[str, ...] = ()) -> dict:
    """A sample with tensors for its arrays; the named images become (..., 3, H, W)."""
    tensors = {name: value[0] for name, value in data.stack([sample]).items()}
    return tensors | {name: tensors[name].movedim(-1, -3).contiguous() for name in channels_first}
