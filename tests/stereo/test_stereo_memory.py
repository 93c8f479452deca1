"""Stereo's memory on the imagined GPU, and what saving it must not change."""

import copy

import pytest
import torch
from imagined_runs import in_one_process, program
from torch import nn

from stereo.model import FoundationStereo
from stereo.nets.cost_volume import CostLookup

pytestmark = pytest.mark.expensive

SIZES = {"hidden_dims": (16, 16, 16), "cnn_dims": (8, 16, 24, 32), "cnn_depths": (1, 1, 1, 1)}


@pytest.fixture
def model() -> FoundationStereo:
    torch.manual_seed(0)
    return FoundationStereo(vit_size=None, max_disp=32, volume_dim=4, checkpointing=True, **SIZES)


def predict(model: FoundationStereo, trains: bool) -> torch.Tensor:
    torch.manual_seed(0)  # also for dropout
    images = 255 * torch.rand(2, 1, 3, 32, 64)
    with torch.set_grad_enabled(trains):
        out = model.train(trains)(*images, iters=1)
    return out["init"].sum() + out["preds"][0].sum()


@pytest.mark.parametrize("trains", [False, True])
@pytest.mark.parametrize("name", ["cost_agg", "cost_agg.conv_out", "cost_agg.conv_out.1.conv2"])
def test_hooks_and_replacements_act(model, name, trains):
    class Zeros(nn.Sequential):  # which must not be unpacked like its base
        def forward(self, x, *_):
            return 0 * x

    before, part = predict(model, trains), model.get_submodule(name)
    with part.register_forward_hook(lambda _, inputs, out: 0 * out):
        hooked = predict(model, trains)
    with part.register_forward_pre_hook(lambda _, inputs: (0 * inputs[0], *inputs[1:])):
        assert predict(model, trains) != before
    model.set_submodule(name, Zeros())
    assert predict(model, trains) == hooked != before


def test_checkpointing_changes_neither_gradients_nor_statistics(model):
    found = []
    for checkpointing, net in [(True, model), (False, copy.deepcopy(model))]:
        net.checkpointing = checkpointing
        predict(net, trains=True).backward()
        gradients = {name: it.grad for name, it in net.named_parameters() if it.grad is not None}
        found.append(gradients | dict(net.named_buffers()))
    torch.testing.assert_close(*found, rtol=0, atol=0)
    assert model.cost_agg.conv_out[0].conv1[1].num_batches_tracked == 1


def test_the_lookup_sums_gradients_in_float32():
    """The backward pass starts with the last reading: bf16 would stay at 512."""
    volume = torch.ones(1, 2, 8, 2, 8, dtype=torch.bfloat16, requires_grad=True)
    lookup, total = CostLookup(volume, *torch.ones(2, 1, 4, 2, 8), levels=1, radius=1), 0
    for weight in [1] * 8 + [512]:
        cost, lookup = lookup.read(torch.full((1, 1, 2, 8), 3.0))
        total = total + weight * cost.sum()
    total.backward()
    assert volume.grad.max() == 520


def test_inference_needs_little_memory_and_the_estimate_follows(tmp_path_factory):
    large, short = in_one_process(tmp_path_factory)["stereo_inference"]
    assert large["bytes"] <= 6.0 * 2**30 and large["share"] >= 0.9
    assert 1.1 <= large["estimate"] / large["bytes"] <= 2
    assert 1.1 <= short["estimate"] / short["bytes"] <= 2


@pytest.mark.slow
def test_a_step_with_checkpointing_needs_little_memory():
    assert program("stereo_step")["stereo_step"] <= 6.7
