"""A subclass has a buffer `origins`, and is saved whole for a project without common/."""

import pickle
import sys

import torch

sys.path.insert(0, ".")
from lbm import train

models = []


class WithRays(train.LBM):
    def __init__(self, **arguments):
        super().__init__(**arguments)
        self.register_buffer("origins", torch.zeros(3))
        models.append(self)


train.LBM = WithRays
train.main()
assert torch.is_tensor(models[0].origins)
assert b"common." not in pickle.dumps(models[0])
