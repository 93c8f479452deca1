"""What a run keeps on the GPU beside a step, as imagined_programs.py counts it."""

import pytest
from imagined_runs import in_one_process

pytestmark = pytest.mark.expensive


@pytest.fixture(scope="module")
def counted(tmp_path_factory) -> dict:
    return in_one_process(tmp_path_factory)["memory"]


@pytest.mark.parametrize("beside", ["ema", "teacher", "frozen"])
def test_the_planner_counts_the_networks_beside_the_trained_one(beside, counted):
    assert counted["step"][beside] - counted["step"]["nothing"] == pytest.approx(1)


@pytest.mark.parametrize("scored", ["file", "blend"])
@pytest.mark.parametrize("parallel", ["alone", "fsdp"])
def test_scoring_other_weights_keeps_no_copy_on_the_gpu(parallel, scored, counted):
    assert counted[parallel][scored] == 0


def test_mvdiff_decodes_a_validation_batch_in_little_memory(counted):
    assert 0.5 < counted["decoding"] < 1
