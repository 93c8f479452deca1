"""bench/generated.py: the count of Inductor's CUDA code."""

import json

import pytest
from runs import run

PROGRAM = """
import json, sys
sys.path.insert(0, ".")
import torch
from bench.generated import build, generating
from bench.imagined_gpu import Probe, imagined, start

def layer(x, weight):
    return (torch.tanh(x @ weight) * 2 + 1).exp()

start()
found = {}
with generating() as code:
    with imagined():
        x = torch.zeros(64, 32, device="cuda")
        weight = torch.zeros(32, 16, device="cuda", requires_grad=True)
        gradient = torch.zeros(64, 16, device="cuda")
        for name, function in (("eager", layer), ("compiled", torch.compile(layer))):
            with Probe() as probe:
                for _ in range(3):
                    torch.autograd.grad(function(x, weight), weight, gradient)
            found[name] = [len(probe.work) // 3, sum(flops for _, flops, _ in probe.work) // 3]
    found["code"] = [code.graphs, code.backward_graphs, build(code)]
print(json.dumps(found))
"""


@pytest.mark.slow
def test_the_count_of_a_layer_is_that_by_hand(tmp_path):
    """Each way has one product, and four or three element-wise operators that fuse into one."""
    (tmp_path / "layer.py").write_text(PROGRAM)
    found = json.loads(run(tmp_path / "layer.py", timeout=600).splitlines()[-1])
    flops = 2 * (2 * 64 * 32 * 16)
    assert found == {"eager": [9, flops], "compiled": [4, flops], "code": [1, 1, 2]}
