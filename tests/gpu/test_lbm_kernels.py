"""lbm's attention kernels and CUDA graphs on the pretended GPU."""

import pytest
import torch
from gpu_runs import program
from gpu_runs import train as train
from runs import checkpoint, metrics, run

slow = pytest.mark.slow
pretended = pytest.mark.pretended


def test_a_named_kernel_that_fails_is_refused_when_the_model_loads():
    code = "import sys; sys.modules['mmcv'] = None; from lbm.weights import load_model;"
    code += "load_model('small', 'cuda', msda='mmcv')"
    last_line = run("-c", code, gpu="h100", code=1).splitlines()[-1]
    assert last_line.startswith("ValueError: msda mmcv") and "cuda:0" in last_line


@pytest.mark.expensive
@pytest.mark.pretended
def test_lbm_trains_in_any_loop_and_warns_of_the_slow_kernel():
    output = program("lbm_trains_in_any_loop", "torch")
    assert output.count("UserWarning: attention kernel: torch, the slowest; not mmcv (") == 1


@slow
def test_lbm_trains_in_any_loop_with_triton():
    assert "Warning" not in program("lbm_trains_in_any_loop", "triton", TRITON_INTERPRET="1")


# Triton's interpreter is slow
ONE_POINT = {"max_steps": 1, "data.points": 1, "data.min_points": 1}
ONE_POINT |= {"model.num_heads": 1, "model.top_k_regions": 1}
NO_MMCV = "not mmcv (ModuleNotFoundError: No module named 'mmcv')"


@pytest.mark.expensive
@pytest.mark.parametrize(
    "options, interpret, line",
    [
        pytest.param({}, "0", f"torch, the slowest; {NO_MMCV}; not triton (", marks=pretended),
        ({"deterministic": "true"}, "1", "torch; mmcv and triton are not deterministic"),
        pytest.param({}, "1", f"triton; {NO_MMCV}", marks=slow),
        pytest.param({"compile": "on"}, "1", f"triton; {NO_MMCV}", marks=slow),
        pytest.param({"model.msda": "torch"}, "1", "torch, set by msda", marks=slow),
    ],
    ids=["fall-back", "deterministic", "triton", "triton-compiled", "set"],
)
def test_one_line_names_the_kernel(options, interpret, line, train, tmp_path):
    output = train("lbm", "h100", ONE_POINT, options, TRITON_INTERPRET=interpret)
    assert output.count("attention kernel") == 1
    assert f"attention kernel: {line}" in (tmp_path / "run" / "log.txt").read_text()


@pytest.mark.expensive
def test_lbm_trains_with_cuda_graphs(train, tmp_path):
    """In 16 bits and with dropout. Gradients differ by rounding, so only one step is compared."""
    options = {"max_steps": 1, "accumulation": 2, "batch_size": 1, "model.dropout": 0.1}
    options |= {"data.frames": 2, "model.num_layers": 2}
    for graphs in ("false", "true"):
        output = train("lbm", "h100", options, {"cuda_graphs": graphs}, workspace=graphs)
        assert ("cuda_graphs: on" in output) == (graphs == "true")
    eager, replayed = (metrics(tmp_path / it)[1] for it in ("false", "true"))
    assert replayed["loss/loss"] == pytest.approx(eager["loss/loss"], rel=1e-5)
    assert replayed["train/grad_norm"] == pytest.approx(eager["train/grad_norm"], rel=1e-2)
    eager, replayed = (checkpoint(tmp_path / it, 1)["model"] for it in ("false", "true"))
    statistics = [key for key in eager if "running_" in key]
    assert statistics
    for key in statistics:
        torch.testing.assert_close(replayed[key], eager[key], rtol=1e-4, atol=1e-4)


@slow
def test_the_benchmark_times_lbm_with_cuda_graphs():
    assert "cuda_graphs: on" in program("times_a_step_with_graphs", timeout=800)


@pytest.mark.expensive
def test_lbm_says_what_cuda_graphs_need():
    program("lbm_refuses_graphs_that_cannot_work")
