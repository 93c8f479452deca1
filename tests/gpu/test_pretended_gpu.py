"""The pretended GPU behaves like a real one, and passes the tests that `make gpu` runs there."""

import pytest
from gpu_runs import program
from pretended_gpu import CARDS
from repetitions import long_only
from runs import run

pytestmark = pytest.mark.pretended


def test_it_refuses_what_a_gpu_refuses():
    program("refuses_what_a_gpu_refuses")


@pytest.mark.parametrize("card", CARDS)
def test_it_has_its_own_autocast_and_generator(card):
    program("has_its_own_autocast_and_generator", card == "h100", card=card)


@pytest.mark.slow
def test_its_command_line():
    code = "import torch; print(torch.cuda.get_device_name(), torch.ones(2, device='cuda') + 1)"
    output = run("tests/pretended_gpu.py", "--card", "t4", "-c", code)
    assert output == "imagined T4 tensor([2., 2.], device='cuda:0')\n"


@pytest.mark.expensive
@pytest.mark.parametrize(
    "file, name",
    [
        ("lbm/test_model.py", "fused"),
        *long_only(("lbm/test_model.py", "graphs"), ("moge/test_alignment.py", "cuda")),
    ],
)
def test_the_tests_for_a_real_gpu_pass(file, name):
    words = [f"tests/{file}", "-n0", "-m", "gpu", "-k", name]
    assert "1 passed" in run("-m", "pytest", *words, gpu="h100")


@pytest.mark.expensive
@pytest.mark.parametrize("file", ["gpu/test_card.py", "gpu/test_speed.py", "lbm/test_captured.py"])
def test_the_faults_and_fast_paths_of_a_real_gpu(file):
    output = run("-m", "pytest", f"tests/{file}", "-n0", "-m", "gpu", gpu="h100")
    assert " passed" in output and "skipped" not in output
