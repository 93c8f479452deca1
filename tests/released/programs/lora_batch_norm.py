"""`add_lora` as a copy of lbm/train.py calls it: batch norms use the statistics of each batch."""

import sys

import torch
from torch import nn

sys.path.insert(0, "")
from common.zoo.lora import add_lora

model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
add_lora(model, 2, ["*"])
assert model.train()(5 + torch.randn(16, 4)).mean(0).abs().max() < 1e-3
