"""How far the loader reads ahead, and the speed and remaining time that the log reports."""

import time

import pytest
import torch
from test_common_log import Counts, lines, started, state

from common import config, data
from common.runtime import system


@pytest.mark.parametrize("can_fork", [True, False])
@pytest.mark.parametrize(("accumulation", "workers", "ahead"), [(1, 1, 2), (9, 2, 10), (30, 1, 8)])
def test_workers_prepare_a_whole_step_up_to_8_batches_each(
    accumulation, workers, ahead, can_fork, monkeypatch, tmp_path
):
    monkeypatch.setattr(system, "CAN_FORK", can_fork)
    cfg = config.Config({"accumulation": accumulation, "workers": workers, "seed": 0})
    cfg.update(remote_cache=None, max_bad_fraction=0.0)
    plan = ([number] for number in range(100))
    read = lambda number, *_: {"path": str(number)}
    batches = data.Batches(read, plan, 0, cfg, started(tmp_path))
    step = next(batches)
    batches.loader.close()
    assert [int(batch["path"][0]) for batch in step] == list(range(accumulation))
    assert next(plan) == [accumulation + ahead]


def test_the_speed_of_pi3_counts_the_images_and_not_their_limit(tmp_path):
    logger = started(tmp_path, samples=8)
    logger.unit = "image"
    for step, (samples, views) in enumerate([(2, 3), (1, 5)]):
        images = torch.zeros(samples, views, 3, 2, 2, dtype=torch.uint8)
        logger.add_batch(step, {"images": images, "path": ["a"] * samples}, torch.tensor(1.0))
        logger.step(step + 1, state(), Counts())
    counted = [it["time/samples_per_s"] * it["time/step"] for it in lines(tmp_path)]
    assert counted == pytest.approx([6, 5], rel=1e-3)


def test_the_eta_leaves_out_a_slow_first_step(tmp_path, monkeypatch, capsys):
    logger = started(tmp_path)
    for step, seconds in enumerate([0, 30, 32, 34]):
        monkeypatch.setattr(time, "perf_counter", lambda seconds=seconds: seconds)
        logger.begin_step(step)
    logger.print_step(3, "")
    assert capsys.readouterr().out.endswith("ETA 0:14\n")
