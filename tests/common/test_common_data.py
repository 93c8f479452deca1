"""Data: samples are pure functions of (seed, position), whatever the workers, the world size or the
restarts.
"""

import multiprocessing
import os
import signal
import threading
import time
from unittest import mock

import numpy as np
import pytest
import torch

from common import config, data


@pytest.fixture(autouse=True)
def no_wait_for_bad_samples(monkeypatch):
    monkeypatch.setattr(data, "_BRIEF_WAIT", 0)


def test_rng_is_pure_and_streams_differ():
    draw = lambda *key: tuple(data.rng(*key).integers(0, 2**63, 4))
    keys = [
        (0, 0), (0, 1), (1, 0), (0, 0, 0), (0, 0, 0, 0), (0, 0, 1), (0, 2**32), (2**32, 0),
        (0, 1, 0), (0, -1),
    ]  # fmt: skip
    before = torch.get_rng_state()
    assert len({draw(*key) for key in keys}) == len(keys)
    assert [draw(*key) for key in keys] == [draw(*key) for key in keys]
    assert torch.equal(torch.get_rng_state(), before)


def test_every_epoch_is_another_permutation():
    epochs = [[data.epoch_item(3, p, 50) for p in range(e * 50, e * 50 + 50)] for e in range(4)]
    assert all(sorted(epoch) == list(range(50)) for epoch in epochs)
    assert len({tuple(epoch) for epoch in epochs}) == 4
    assert [data.epoch_item(4, p, 50) for p in range(50)] != epochs[0]
    assert data.epoch_item(3, 7, 1) == 0  # a dataset of one sample


@pytest.mark.parametrize("accumulation", [1, 2, 3])
def test_a_step_has_the_same_positions_for_any_world_size(accumulation, monkeypatch):
    for world in (1, 2, 4):
        cfg = config.Config({"batch_size": 24 // accumulation // world})
        cfg.accumulation = accumulation
        monkeypatch.setattr(data.dist, "world_size", lambda world=world: world)
        ranks = []
        for rank in range(world):
            monkeypatch.setattr(data.dist, "rank", lambda rank=rank: rank)
            ranks.append(list(data.plan(cfg, 5, 7)))
        size = 24 // accumulation  # of a micro-batch on all ranks
        for micro, parts in enumerate(zip(*ranks, strict=True)):
            start = 5 * 24 + micro * size
            assert np.concatenate(parts).tolist() == list(range(start, start + size))
        assert len(ranks[0]) == 2 * accumulation


def read(key, attempt):
    """Samples of different cost, so that workers finish out of order."""
    position = key[0] if isinstance(key, tuple) else key
    time.sleep(0.02 * (position % 3))
    noise = data.rng(7, position, attempt)
    if position % 10 == 4 and attempt == 0:
        raise ValueError(f"frame_{position}.png: corrupt")
    return {
        "image": noise.integers(0, 256, (4, 5, 3), dtype=np.uint8),
        "x": np.float32(noise.normal()),
        "name": f"s{position}",
    }


@pytest.mark.expensive
def test_batches_are_bit_identical_for_any_number_of_workers():
    batches = [list(range(start, start + 4)) for start in range(0, 24, 4)]
    runs = []
    for workers in (0, 1, 3):
        before = torch.get_rng_state()
        loader = data.loader(data.Guarded(read), (b for b in batches), workers)
        runs.append(list(loader))
        assert torch.equal(torch.get_rng_state(), before)
    for run in runs:
        assert [batch["position"].tolist() for batch in run] == batches
        for batch, first in zip(run, runs[0], strict=True):
            assert batch["image"].dtype == torch.uint8 and batch["image"].shape == (4, 4, 5, 3)
            assert torch.equal(batch["image"], first["image"])
            assert torch.equal(batch["x"], first["x"])
            assert batch["name"] == first["name"] and batch["bad"] == first["bad"]
    assert [batch["bad"] for batch in runs[0]][1] == ["frame_4.png: corrupt"]
    resumed = list(data.loader(data.Guarded(read), batches[3:], 1))
    assert all(
        torch.equal(a["image"], b["image"]) for a, b in zip(resumed, runs[0][3:], strict=True)
    )


def test_keys_may_carry_the_step():
    samples = data.Guarded(lambda key, attempt: {"step": key[1]})
    batch = next(data.loader(samples, [[(8, 3), (9, 3)]], 0))
    assert batch["position"].tolist() == [8, 9] and batch["step"].tolist() == [3, 3]


def test_unequal_shapes_name_the_entry():
    with pytest.raises(ValueError, match="cannot batch 'a'"):
        data.stack([{"a": np.zeros(2)}, {"a": np.zeros(3)}])


def test_sample_that_never_reads_fails_with_its_reasons():
    def broken(key, attempt):
        raise KeyError("intrinsics") if attempt else OSError("no_such.png: missing")

    with pytest.raises(
        RuntimeError,
        match=r"sample 5: 3 attempts failed: no_such\.png: missing; .*\.py:\d+: KeyError: 'intri",
    ):
        data.Guarded(broken, max_tries=3)[5]


class Talk:
    """A log that remembers its warnings."""

    def __init__(self):
        self.waited, self.warnings = 0.0, []
        self.warn = self.warnings.append
        self.begin_step = lambda step: None


def batches(read, plan, log=None, **options) -> data.Batches:
    cfg = {"workers": 0, "accumulation": 1, "seed": 0, "max_bad_fraction": 0.05}
    cfg |= {"remote_cache": None, "remote_cache_gb": 0} | options
    return data.Batches(read, plan, 0, config.Config(cfg), log or Talk())


def test_bad_samples_are_named_once_and_limited():
    """A few samples are bad at first, then every other read fails."""

    def read(position, attempt):
        if attempt == 0 and (position % 40 == 3 or position >= 100):
            raise OSError(f"{position % 2}.png: missing")
        return {"x": np.zeros(2)}

    log = Talk()
    several = batches(read, ([p, p + 1] for p in range(0, 200, 2)), log, accumulation=2)
    for _ in range(25):
        assert len(next(several)) == 2
    assert several.bad_samples() == 3
    assert log.warnings == ["WARNING: bad sample replaced: 1.png: missing"]
    with pytest.raises(
        RuntimeError, match=r"19 of 135 samples were unreadable.* is 0\.05; last error: 1\.png"
    ):
        for _ in range(25):
            next(several)
    assert len(log.warnings) == 2


def test_the_limit_may_be_crossed_by_a_batch_that_is_sound():
    def read(position, attempt):
        if attempt == 0 and position < 20:
            raise OSError(f"{position}.png: missing")
        return {"x": np.zeros(2)}

    many = batches(read, ([p, p + 1] for p in range(0, 200, 2)))
    with pytest.raises(RuntimeError, match=r"20 of 120 samples .*; last error: 19\.png"):
        for _ in range(60):
            next(many)


@pytest.mark.parametrize("workers", [0, 1])
def test_a_dataset_that_fails_says_so_itself(workers):
    def broken(key, attempt):
        raise OSError("no_such.png: missing")

    with pytest.raises(
        RuntimeError, match=r"sample 0: 10 attempts failed: no_such\.png: missing"
    ) as error:
        next(data.loader(data.Guarded(broken), [[0]], workers))
    assert "killed" not in str(error.value) and "Traceback" not in str(error.value)
    for worker in multiprocessing.active_children():  # whoever finds the loader waits 5 s for it
        worker.kill()


def die(key, attempt):
    if key == 6:
        os.kill(os.getpid(), signal.SIGKILL)
    return {"x": np.zeros(3)}


def test_a_loader_that_cannot_start_leaves_signals_alone(monkeypatch):
    monkeypatch.setattr(data, "DataLoader", lambda *_, **options: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        next(data.loader(data.Guarded(dict), [[0]], 1))
    assert signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, ())


def test_killed_worker_ends_with_a_clear_message(monkeypatch):
    """Also where it dies while the trainer is busy with something else."""
    # How often torch looks after its workers: every 5 s
    iterator = torch.utils.data.dataloader._MultiProcessingDataLoaderIter
    monkeypatch.setattr(iterator._try_get_data, "__defaults__", (0.2,))
    seen = 0
    with pytest.raises(
        RuntimeError, match=r"(?s)^a data worker was killed .*lower `workers` \(now 2\)"
    ):
        for _ in data.loader(data.Guarded(die), ([p] for p in range(100)), 2):
            seen += 1
            time.sleep(0.1)
    assert seen <= 6


@pytest.mark.expensive
def test_stop_signal_to_the_process_group_leaves_the_workers_alone():
    child = os.fork()
    if not child:
        status = 1
        try:
            os.setsid()
            signal.signal(signal.SIGTERM, lambda *_: None)

            def storm():  # as torchrun sends it, but at every moment of the workers' start
                for _ in range(500):
                    os.killpg(0, signal.SIGTERM)
                    time.sleep(0.001)

            threading.Thread(target=storm, daemon=True).start()
            status = (
                7
                if sum(1 for _ in data.loader(data.Guarded(read), ([p] for p in range(30)), 2))
                == 30
                else 1
            )
        finally:
            os._exit(status)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7


@pytest.mark.expensive
def test_batches_that_wait_keep_no_file_open():
    read = lambda position, attempt: {key: np.zeros(2) for key in "abcde"}
    cfg = config.Config({"remote_cache": None, "workers": 1, "accumulation": 64, "seed": 0})
    cfg.max_bad_fraction = 0
    before = len(os.listdir("/dev/fd"))
    batches = data.Batches(read, [[i] for i in range(128)], 0, cfg, mock.Mock(waited=0))
    step = next(batches)
    assert len(step) == 64 and len(os.listdir("/dev/fd")) < before + 40


def test_an_unreadable_sample_of_a_worker_keeps_its_message():
    def read(position, attempt):
        raise ValueError("Unreadable: a.png")

    with pytest.raises(data.Unreadable, match=r"^sample 3: 10 attempts failed: Unreadable: a.png$"):
        next(data.loader(data.Guarded(read), [[3]], 1))


@pytest.mark.parametrize("lengths", [(1, 3), (2, 2)])
def test_samples_may_have_tensors_of_any_length_and_a_number_as_their_set(lengths):
    batch = data.stack([{"boxes": torch.ones(length, 4), "set": length} for length in lengths])
    assert torch.cat(batch["boxes"]).shape == (4, 4) and batch["set"].sum() == 4
