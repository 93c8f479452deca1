"""Blocks and losses give the same values under TorchScript, torch.fx and torch.compile."""

from importlib import import_module

import pytest
import torch
from torch.testing import assert_close

from lbm import loss as lbm
from moge import loss as moge
from moge.nets.decoder import ResidualBlock
from moge.nets.dinov2 import Block
from mvdiff.nets.blocks import ResnetBlock, Upsample
from pi3 import loss as pi3
from pi3.nets.blocks import Attention
from pi3.nets.conv_head import ResidualConv
from stereo import loss as stereo
from stereo.nets.hourglass import AxialPlanarConv, TransformerLayer
from stereo.nets.layers import Residual3d

MAPS, TOKENS, VOLUME = (2, 16, 3, 4), (2, 5, 16), (2, 4, 3, 3, 3)
BLOCKS = {  # how to build it, the shapes of its inputs, and the tools that take it
    "moge": (lambda: ResidualBlock(16, 32), [MAPS], "script fx"),
    "dinov2": (lambda: Block(16, 2, 2.0, "mlp"), [TOKENS], "fx"),
    "pi3": (lambda: Attention(16, 2, qk_norm=True), [TOKENS, (5, 1, 8)], "script fx"),
    "pi3x": (lambda: ResidualConv(16), [MAPS], "script fx"),
    "resnet": (lambda: ResnetBlock(16, 16, 2, 1e-5, 8), [MAPS, (2, 8)], "script fx"),
    "upsample": (lambda: Upsample(16), [MAPS], "script"),
    "residual3d": (lambda: Residual3d(4), [VOLUME], "script fx"),
    "axial": (lambda: AxialPlanarConv(4), [VOLUME], "script fx"),
    "disparities": (lambda: TransformerLayer(16, 2, 0.0, False), [TOKENS], "fx"),
}


@pytest.mark.parametrize("name", BLOCKS)
def test_a_converted_block_gives_the_same(name):
    build, shapes, tools = BLOCKS[name]
    block, inputs = build(), [torch.randn(shape) for shape in shapes]
    if name == "pi3":
        inputs[1] = inputs[1].cos(), inputs[1].sin()
    expected = block(*inputs)
    if "fx" in tools:
        assert_close(torch.fx.symbolic_trace(block)(*inputs), expected)
    if "script" in tools and hasattr(torch.jit, "script"):  # PyTorch 2.16 has none
        assert_close(torch.jit.script(block)(*inputs), expected)


SCRIPTABLE = {
    "lbm": "masked_mean classification_loss visibility_loss",
    "stereo": "masked_mean mean_error step_error sequence_weights",
    "moge": "smooth weighted_mean harmonic_mean agreement take squares density angle angle_loss"
    " corner_normals corners",
    "pi3": "masked_mean inverse_depth evenly_spaced cross angle_between",
    "mvdiff": "squared_error snr_weights",
}
if hasattr(torch.jit, "script"):  # PyTorch 2.16 has none

    @pytest.mark.expensive
    def test_losses_are_scripted():
        scripted = {}
        for system, names in SCRIPTABLE.items():
            for name in names.split():
                function = getattr(import_module(f"{system}.loss"), name)
                scripted[function] = torch.jit.script(function)
        x = torch.rand(2, 3, 4)
        for function, *arguments in (
            (lbm.classification_loss, -torch.rand(2, 3, 4, 2), x > 0.5),
            (lbm.visibility_loss, x, x > 0.5, x > 0.2),
            (moge.angle_loss, x, 1.0),
        ):
            assert_close(scripted[function](*arguments), function(*arguments))


@pytest.mark.expensive
def test_losses_are_compiled_as_whole_graphs():
    """Each for three sizes. They share a decorator, but must not share its limit of graphs."""
    torch.compiler.reset()
    for size in (3, 4, 5):
        x = torch.rand(2, size, 4)
        mask = x > 0.2
        places = torch.rand(2, size, 4, 2)
        points = torch.rand(1, 2, size, 4, 3) + 1
        out = {"init": x[:, None], "preds": [x[:, None]]}
        calls = [
            (lbm.classification_loss, -places, mask),
            (lbm.visibility_loss, x, x > 0.5, mask),
            (lbm.regression_loss, places, 2 * places, 4 * places, mask),
            (lbm.uncertainty_loss, x, places, 9 * places, x > 0.5, mask),
            (stereo.disparity_smooth_l1_loss, out, x + 1, mask),
            (stereo.gradient_loss, out, 2 * x, mask),
            (moge.angle_loss, x, 1.0),
            (pi3.normal_loss, points, points.square(), mask[None], torch.tensor([True])),
        ]
        for function, *arguments in calls:
            compiled = torch.compile(function, fullgraph=True, dynamic=False, backend="eager")
            assert_close(compiled(*arguments), function(*arguments))
