"""bench/launches.py and estimate.py: the grids of kernels, their time, and CUDA's limits."""

import pytest
from imagined_runs import in_one_process, program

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
