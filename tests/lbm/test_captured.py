"""lbm/nets/captured.py: an edited trainer computes what it would without graphs, or is refused."""

import copy
import io
import os
import random
from unittest import mock

import pytest
import torch
from torch import nn
from torch.testing import assert_close

from common import scope
from lbm.model import LBM
from lbm.nets.captured import CapturedForward
from lbm.nets.graphs import Replay
from lbm.speed import capture_step

pytestmark = pytest.mark.gpu


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4))
        self.head, self.spare = nn.Linear(4, 2), nn.Linear(4, 1)
        self.factor = 2.0

    def forward(self, x):
        features = self.body(x.float())
        return {"out": self.factor * self.head(features), "spare": self.spare(features)}


def batch(seed=0, count=4):
    generator = torch.Generator().manual_seed(seed)
    return torch.randint(0, 9, (count, 3), generator=generator, dtype=torch.uint8).cuda()


def built(graphs, kind=Net):
    torch.manual_seed(0)
    net = kind().cuda()
    if graphs:
        net.forward = CapturedForward(net, (batch(9),), None)
    return net


def loss(net, x):
    return net(x)["out"].square().sum()


def late_backward(net):
    first = loss(net, batch())
    loss(net, batch(1)).backward()
    return first + loss(net, batch(2))


def teacher(net):
    other = copy.deepcopy(net)
    other.head.weight.data.zero_()
    return loss(net, batch()) * loss(other, batch()).detach()


def saved(net):
    file = io.BytesIO()
    torch.save(net, file)
    return loss(net, batch())


def trained_input(net):
    scale = torch.ones((), device="cuda", requires_grad=True)
    (gradient,) = torch.autograd.grad(loss(net, batch() ** scale), scale)
    return gradient * loss(net, batch())


def after(edit):
    return lambda net: (edit(net), loss(net, batch()))[1]


EDITS = {
    "none": lambda net: loss(net, batch()),
    "second forward": lambda net: loss(net, batch()) + 3 * loss(net, batch(1)),
    "late backward": late_backward,
    "teacher": teacher,
    "saved": saved,
    "float input": lambda net: loss(net, batch() / 7),
    "last batch": lambda net: loss(net, batch(count=2)),
    "keyword": lambda net: net(x=batch())["out"].square().sum(),
    "trained input": trained_input,
    "hook": after(lambda net: net.head.register_forward_hook(lambda _, __, out: out + 1)),
    "mode": after(lambda net: net.body.eval()),
    "setting": after(lambda net: setattr(net, "factor", 5.0)),
    "frozen": after(lambda net: net.head.requires_grad_(False)),
}


@pytest.mark.parametrize("edit", EDITS.values(), ids=EDITS)
def test_losses_gradients_and_statistics_are_those_without_graphs(edit):
    results = []
    for graphs in (False, True):
        net = built(graphs)
        losses = []
        for _ in range(2):  # the gradients accumulate
            losses.append(edit(net))
            losses[-1].backward()
        assert net.spare.weight.grad is None  # no loss depends on it
        results.append([losses, [it.grad for it in net.parameters()], list(net.buffers())])
    assert_close(*results, rtol=1e-4, atol=1e-3)


def test_every_ordinary_step_is_replayed():
    net = built(True)
    with mock.patch.object(net.forward, "eager") as eager:
        for seed in range(3):
            loss(net, batch(seed))  # dropped without a backward pass
            loss(net, batch(seed)).backward()
    assert not eager.called


def test_a_second_backward_pass_is_refused():
    total = loss(built(True), batch())
    total.backward(retain_graph=True)
    with pytest.raises(ValueError, match="--cuda_graphs false"):
        total.backward()


class Draws(Net):
    def forward(self, x):
        return super().forward(x * random.random())


class Keeps(Net):
    def forward(self, x):
        out = super().forward(x)
        self.auxiliary = out["spare"].sum()
        return out


class Hooked(Net):
    def __init__(self):
        super().__init__()
        self.head.register_forward_hook(lambda *_: None)


@pytest.mark.parametrize("kind", [Draws, Keeps, Hooked])
def test_what_a_graph_cannot_repeat_is_refused(kind):
    with pytest.raises(ValueError, match="--cuda_graphs false"):
        built(True, kind)


def test_nothing_frees_the_workspace_of_a_captured_step(monkeypatch):
    monkeypatch.setenv("TRAINERS3D_CUDA_GRAPHS", "1")
    model = LBM(input_size=(32, 32), embed_dim=16, num_heads=1, num_layers=2, msda="torch").cuda()
    other, replay = Net().cuda().eval(), Replay()
    with scope.running(scope.Command(print)):
        capture_step(model, 1, 2, 2, None)
        with mock.patch.object(torch._C, "_cuda_clearCublasWorkspaces") as clear, torch.no_grad():
            for seed in range(4):
                replay(other, other, batch(seed))
    assert not clear.called and os.environ["TRAINERS3D_CUDA_GRAPHS"] == "1"
