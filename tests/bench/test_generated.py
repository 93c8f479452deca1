"""Inductor's CUDA code: its count, and that its kernels compile for an H100."""

import json

import pytest
from runs import run
from test_bench import TINY, steps

pytestmark = pytest.mark.slow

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


def test_the_count_of_a_layer_is_that_by_hand(tmp_path):
    """Each way has one product, and four or three element-wise operators that fuse into one."""
    (tmp_path / "layer.py").write_text(PROGRAM)
    found = json.loads(run(tmp_path / "layer.py", timeout=600).splitlines()[-1])
    flops = 2 * (2 * 64 * 32 * 16)
    assert found == {"eager": [9, flops], "compiled": [4, flops], "code": [1, 1, 2]}


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("recipe", TINY)
def test_every_generated_kernel_compiles_for_sm_90(recipe, tmp_path):
    """Of the forward and the backward pass. Compiling adds no wait and saves launches."""
    options = [recipe, *TINY[recipe][0].split()]
    if recipe == "stereo":  # one iteration saves less than the conversion of the weights costs
        options.append("train_iters=3")
    words = [*options, "compile=false", *options, "compile=true", "--cubins"]
    eager, compiled = steps(tmp_path, *words, timeout=1700)
    assert compiled["graphs"] >= compiled["backward_graphs"] > 0
    assert compiled["cubins"] > 10
    assert compiled["kernels"] < eager["kernels"]
    assert compiled["wait_count"] == eager["wait_count"]
    print(recipe, {key: value for key, value in compiled.items() if key != "waits"})
