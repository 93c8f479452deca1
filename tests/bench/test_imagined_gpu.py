"""bench/imagined_gpu.py: its libraries, and its count of what a run keeps beside a step."""

import pytest
from imagined_runs import in_one_process

from bench.imagined_gpu import runtime_environment


@pytest.fixture(scope="module")
def counted(tmp_path_factory) -> dict:
    return in_one_process(tmp_path_factory)["memory"]


@pytest.mark.expensive
@pytest.mark.parametrize("beside", ["ema", "teacher", "frozen"])
def test_the_planner_counts_the_networks_beside_the_trained_one(beside, counted):
    assert counted["step"][beside] - counted["step"]["nothing"] == pytest.approx(1)


@pytest.mark.expensive
@pytest.mark.parametrize("scored", ["file", "blend"])
@pytest.mark.parametrize("parallel", ["alone", "fsdp"])
def test_scoring_other_weights_keeps_no_copy_on_the_gpu(parallel, scored, counted):
    assert counted[parallel][scored] == 0


@pytest.mark.expensive
def test_mvdiff_decodes_a_validation_batch_in_little_memory(counted):
    assert 0.5 < counted["decoding"] < 1


@pytest.mark.parametrize("name", ["LD_LIBRARY_PATH", "LD_PRELOAD"])
def test_the_simulated_gpu_keeps_the_libraries_of_a_clusters_python(name, monkeypatch):
    monkeypatch.setenv(name, "/modules/python")
    ours, theirs = runtime_environment()[name].split(":")
    assert "imagined_gpu" in ours and theirs == "/modules/python"
