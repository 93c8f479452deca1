"""pi3 gets a required input, which training and validation pass: required_input.py OPTIONS"""

import sys
from copy import copy

from torch import nn

sys.path.insert(0, "")
from pi3 import train
from pi3.model import Pi3

forward, train_step, validate = Pi3.forward, train.train_step, train.validate


def with_gain(self, images, conditions=None, *, gain):
    return forward(self, gain * images, conditions)


class Passing(nn.Module):
    def __init__(self, net):
        super().__init__()
        self.net = net

    def forward(self, *inputs):
        return self.net(*inputs, gain=1)


def validate_with_gain(state, *arguments):
    state = copy(state)
    state.model = Passing(state.model)
    return validate(state, *arguments)


Pi3.forward = with_gain
train.train_step = lambda net, *arguments: train_step(Passing(net), *arguments)
train.validate = validate_with_gain
train.main()
