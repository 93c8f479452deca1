"""Samples with tensors of any length, and with a number under the key `set`."""

import sys

import torch

sys.path.insert(0, "")
from common import data

for lengths in ((1, 3), (2, 2)):
    batch = data.stack([{"boxes": torch.ones(length, 4), "set": length} for length in lengths])
    assert torch.cat(batch["boxes"]).shape == (4, 4)
    assert batch["set"].sum() == 4
