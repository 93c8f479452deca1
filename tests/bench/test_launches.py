"""The grids of kernels on the imagined GPU, CUDA's limits, and the estimate that uses them."""

import pytest
from imagined_runs import in_one_process, program
from runs import ROOT, run

from bench.imagined_gpu import GPUS

pytestmark = pytest.mark.expensive

LARGE = 4 * 64 * 512 * 512  # elements, of two bytes
ONE_PASS = 2 * 2 * LARGE / GPUS["h100"].bandwidth  # seconds to read and to write them


@pytest.fixture(scope="module")
def operators(tmp_path_factory) -> dict:
    return in_one_process(tmp_path_factory)["operators"]


def test_a_wide_kernel_takes_the_time_of_its_bytes(operators):
    addition = operators["addition"]
    assert len(addition["blocks"]) == 1 and addition["blocks"][0] > 132 and not addition["narrow"]
    assert addition["seconds"] == pytest.approx(ONE_PASS)


def test_a_large_kernel_on_few_blocks_is_found(operators):
    """PyTorch's group norm takes one block of 512 threads for each image and group."""
    (narrow,) = operators["group norm"]["narrow"]
    assert narrow.endswith("RowwiseMomentsCUDAKernel: 134 MB on 4 blocks")
    assert operators["group norm"]["seconds"] == pytest.approx(LARGE / 4 / 512 * 0.53e-6, rel=0.02)
    assert not operators["small group norm"]["narrow"] and not operators["moments"]["narrow"]


def test_a_lookup_on_one_block_does_not_read_its_whole_tensor(operators):
    assert operators["lookup"]["seconds"] < 1e-5


def test_a_convolution_pays_for_its_layout_and_its_bias(operators):
    assert operators["channels last"]["seconds"] == pytest.approx(ONE_PASS, rel=0.05)
    assert operators["channels first"]["seconds"] == pytest.approx(3 * ONE_PASS, rel=0.05)
    assert operators["bias"]["calls"] == ["convolution", "add_"]
    added = operators["bias"]["seconds"] - operators["channels last"]["seconds"]
    assert added == pytest.approx(LARGE / 0.38e12)


def test_the_arithmetic_of_a_backward_pass_heeds_the_groups(operators):
    forward = 2 * 9 * (2 * 8 * 16 * 16)
    assert operators["depthwise"]["flops"] == 2 * forward


def test_what_a_gpu_would_refuse_is_an_error(operators):
    assert operators["attention 65535"]["blocks"] == [4 * 65535]
    assert "a grid of (1, 65536, 4)" in operators["attention 65536"]["error"]
    assert "Too much shared memory" in operators["resize"]["error"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["lbm", "stereo", "moge", "pi3"])
def test_inference_on_24_megapixels_stays_within_the_limits_of_cuda(name):
    """mvdiff's networks take only crops of a fixed size, which the CPU makes."""
    for network, found in program(name)[name].items():
        assert "error" not in found, f"{network}: {found['error']}"
        assert len(found["blocks"]) > 100


# ------------------------------------------------------------------------------ make gpu

# The parts of `make gpu` with tiny networks. The pretended GPU has no fused attention, so this
# notes whether cuDNN's is PyTorch's first choice and takes the call, and computes the plain one.
TIMED = """
import sys
from functools import partial
import torch
import torch.nn.functional as F
from torch.nn.attention import SDPBackend, sdpa_kernel
from bench import bench, gpu, recipes

recipe = sys.argv[1]
system = recipes.RECIPES[recipe].system
chosen, attend = set(), F.scaled_dot_product_attention

def attention(*args):
    is_first = SDPBackend(torch._C._get_sdp_priority_order()[0]) == SDPBackend.CUDNN_ATTENTION
    call = torch.backends.cuda.SDPAParams(*args, None, 0.0, False, False)
    chosen.add(is_first and torch.backends.cuda.can_use_cudnn_attention(call))
    with sdpa_kernel(SDPBackend.MATH):
        return attend(*args)

def python(*words):
    sys.argv = list(words)
    bench.main()

F.scaled_dot_product_attention, gpu.python = attention, python
bench._has_real_gpu = lambda: True
bench.recipe_words = lambda name: ["--config", f"{system}/configs/tiny.yaml", "amp=bf16"]
gpu.SMALL[recipe] = "batch_size=2 data.resolution=[28,28] model.dec_depth=2"
if system == "mvdiff":
    gpu.SMALL[recipe] = "batch_size=1 data.resolution=16 model.num_views=2"
    gpu.SMALL[recipe] += " model.block_out_channels=[64,64] model.layers_per_block=1"
    recipes.AutoencoderKL = partial(recipes.AutoencoderKL, 3, 3, 4, [32] * 4, 1)
    recipes.CLIPVision = partial(recipes.CLIPVision, 32, 32, 1, 2, patch_size=112)
parts = gpu.all_parts("imagined-h100", 1, small=True)
for name in (f"step {recipe}, cuDNN attention", f"step {recipe}"):
    chosen.clear()
    result = parts[name]()
    assert result["figures"]["step_s"] > 0
    print(f"{name}: {any(chosen)}")
"""


@pytest.mark.slow
@pytest.mark.parametrize("recipe", ["pi3-lowres", "mvdiff-image"])
def test_make_gpu_times_a_step_with_and_without_cudnn_attention(recipe, tmp_path):
    (tmp_path / "timed.py").write_text(TIMED)
    output = run(tmp_path / "timed.py", recipe, gpu="h100", PYTHONPATH=str(ROOT))
    assert f"step {recipe}, cuDNN attention: True" in output and f"step {recipe}: False" in output
