"""stereo/speed.py: few graphs, and the results of eager code."""

import copy

import pytest
import tiny_stereo
import torch
import torch._dynamo
from dynamo import assert_agree, counting
from dynamo import fresh_compiler as fresh_compiler
from repetitions import repetition

from stereo.loss import foundation_stereo_loss
from stereo.model import FoundationStereo
from stereo.options import parse
from stereo.speed import for_training

# Older compilers lack the settings used here
pytestmark = [pytest.mark.torch_from("2.14"), pytest.mark.usefixtures("fresh_compiler")]

AREAS = ["data.image_sizes=null", "data.area_range=[4096,30000]", "data.aspect_ratio_range=[0.5,2]"]
ON = "compile: on, for the GRU refinement iterations"


def tiny(**options) -> FoundationStereo:
    model = tiny_stereo.tiny(cnn_depths=(1, 1, 1, 1), **options).train()
    model.cost_agg.atts.eval()  # no dropout
    return model


def compiled(model: FoundationStereo, *words: str) -> list[str]:
    """Compile as train.py does. Returns the log, which goes on growing."""
    lines = []
    for_training(model, [], parse(["compile=true", *words]), lines.append)
    return lines


def step(model: FoundationStereo, height: int = 64, width: int = 96, batch: int = 1) -> dict:
    """The loss and the gradients of three iterations."""
    left = 255 * torch.rand(batch, 3, height, width, generator=torch.Generator().manual_seed(1))
    left = left.to(model.mean.dtype)
    out = model(left, left.roll(-4, -1), iters=3)
    truth = torch.full((batch, height, width), 4.0)
    loss = foundation_stereo_loss(out, truth, truth > 0)
    model.zero_grad()
    loss.backward()
    gradients = {name: p.grad for name, p in model.named_parameters() if p.requires_grad}
    return gradients | {"loss": loss.detach()}


@repetition
def test_two_graphs_serve_all_iterations_and_change_nothing():
    model = tiny(checkpointing=True)
    expected = step(model)
    names = list(model.state_dict())
    with counting() as graphs:
        lines = compiled(model)
        assert_agree(step(model), expected)
        assert len(graphs) == 2
        assert_agree(step(copy.deepcopy(model)), expected)
        model.infer(torch.rand(3, 40, 70), torch.rand(3, 40, 70), iters=2)  # as in validation
    assert len(graphs) == 2
    assert lines == [ON]
    assert list(model.state_dict()) == names


@pytest.mark.slow
def test_no_new_graph_for_other_sizes():
    """The first size is square, and its maps are as wide as some have channels. Two pairs, as for a
    single one the CPU chooses its convolution by the size, which takes another graph.
    """
    model = tiny(n_gru_layers=3, checkpointing=True)
    expected = step(model, 96, 160, batch=2)
    with counting() as graphs:
        lines = compiled(model, *AREAS)
        step(model, 64, 64, batch=2)
        assert len(graphs) == 2
        for size in (64, 96), (128, 64), (128, 128), (64, 224):
            step(model, *size, batch=2)
        assert_agree(step(model, 96, 160, batch=2), expected)
    assert len(graphs) == 2
    assert lines == [ON]


def test_nothing_is_compiled_by_default():
    model = tiny()
    assert compiled(model, "compile=false") == []
    assert model.compiled_iterations is None


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_inductor_agrees_with_eager_code():
    """The code that is generated for the first size also runs the second. In float64, as float32
    rounding alone changes some gradients of this untrained network by several percent.
    """
    model = tiny(checkpointing=True).double()
    sizes = (64, 96), (128, 64)
    expected = [step(model, *size, batch=2) for size in sizes]
    lines = compiled(model, *AREAS)
    for size, wanted in zip(sizes, expected, strict=True):
        assert_agree(step(model, *size, batch=2), wanted, tolerance=1e-6)
    assert lines == [ON]
