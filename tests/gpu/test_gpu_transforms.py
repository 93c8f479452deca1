"""PyTorch's tools still take the norms with a GPU branch."""

import pytest
import torch
from runs import ROOT, run
from torch.testing import assert_close

from stereo.nets.layers import Residual3d

ON_THE_GPU = """
import torch
from torch import nn
from torch.autograd import forward_ad
from torch.testing import assert_close
from moge.nets.group_norm import GroupNorm
from stereo.nets.layers import VolumeNorm

ours, plain = GroupNorm(2, 4).cuda(), nn.GroupNorm(2, 4).cuda()
x, of_x = torch.randn(2, 2, 4, 3, 5).cuda()
weight, bias, of_weight, of_bias = torch.randn(4, 4).cuda()

def derivatives(norm):
    call = lambda x, w, b: torch.func.functional_call(norm, {"weight": w, "bias": b}, x)
    first = torch.func.jvp(call, (x, weight, bias), (of_x, of_weight, of_bias))
    with forward_ad.dual_level():
        dual = forward_ad.unpack_dual(call(forward_ad.make_dual(x, of_x), weight, bias)).tangent
    slope = torch.func.grad(lambda x: call(x, weight, bias).sin().sum())
    return first, dual, torch.func.jvp(slope, (x,), (of_x,))

assert_close(derivatives(ours), derivatives(plain), atol=1e-4, rtol=1e-4)
for norm, given in ((ours, x), (VolumeNorm(4).cuda().eval(), x[..., None])):
    graph = str(torch.jit.trace(norm, given, check_trace=False).graph)
    assert "_norm(" in graph and "PythonOp" not in graph and "_unsafe_view" not in graph, graph
"""


@pytest.mark.expensive
def test_forward_derivatives_and_traces_on_a_gpu(tmp_path):
    (tmp_path / "program.py").write_text(ON_THE_GPU)
    run(tmp_path / "program.py", gpu="h100", PYTHONPATH=str(ROOT))


def test_a_block_from_torch_fx_still_follows_its_mode():
    block, x = Residual3d(4), torch.randn(2, 4, 3, 3, 3)
    traced = torch.fx.symbolic_trace(block)
    traced(x)
    assert block.bn1.num_batches_tracked == 1
    assert_close(traced.eval()(x), block.eval()(x))
