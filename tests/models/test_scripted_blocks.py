"""Blocks with a branch for the GPU still go through TorchScript and torch.fx, as up to 0.11."""

import pytest
import torch
from torch.testing import assert_close

from moge.nets.decoder import ResidualBlock
from moge.nets.dinov2 import Block
from mvdiff.nets.blocks import ResnetBlock, Upsample
from pi3.nets.blocks import Attention
from pi3.nets.conv_head import ResidualConv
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
