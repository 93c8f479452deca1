"""common/tools/inference.py: what the five infer.py share."""

import pytest
import torch

from common.tools import inference


def test_no_scenes_leave_earlier_points_alone(tmp_path):
    pose = [[1, 0, 0, 0], [0, 1, 0, 0], [0, 0, 1, 0], [0, 0, 0, 1]]
    inference.write_points(tmp_path, {"scene": ([[0, 0, 1]], [[9, 9, 9]], [pose])})
    inference.write_points(tmp_path, {})
    assert len(list(tmp_path.glob("*.points"))) == 1


def test_a_long_list_of_failures_is_cut_short(capsys):
    with pytest.raises(ValueError, match=r"7 of 9 .*: a; b; c; d; e; and 2 more"):
        inference.raise_failures(list("abcdefg"), 9, "image")
    assert capsys.readouterr().out == "f\ng\n"


@pytest.mark.parametrize(
    "device, cores, free, threads",
    [("cpu", 64, 1e12, 2), ("cuda", 9, 1e12, 8), ("cuda", 64, 1e12, 16), ("cuda", 64, 1e10, 5)],
)
def test_a_gpu_gets_a_thread_for_each_core_as_far_as_memory_allows(
    device, cores, free, threads, monkeypatch
):
    monkeypatch.setattr("common.system.cores", lambda: cores)
    monkeypatch.setattr("common.tools.inference.free_ram", lambda: free)
    assert inference.count_threads(torch.device(device), 1e9) == threads
