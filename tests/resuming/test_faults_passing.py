"""Faults that pass, as on a shared cluster: a full disk, missing data, a closed terminal."""

import errno
import os
import pickle
import resource
import shutil
import signal
import tempfile
import time
import tracemalloc
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import forks
import numpy as np
import pytest
import runs
from boards import accumulated
from repetitions import one_of
from systems import SYSTEMS, tiny_data
from test_common_data import batches

from common import checkpoint, data, dist
from common.checkpoint import Checkpoints
from common.files import storage
from common.runtime import watch
from lbm.readers import load_pickle

FULL = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.fixture
def clock(monkeypatch):
    """A time that passes only by sleeping."""
    clock = SimpleNamespace(now=0.0)
    clock.monotonic = clock.perf_counter = lambda: clock.now
    clock.sleep = lambda seconds: setattr(clock, "now", clock.now + seconds)
    monkeypatch.setattr(data, "time", clock)
    # Not watch.time, which threads of earlier tests may use
    monkeypatch.setattr(watch, "retries", with_time(watch.retries, clock))
    return clock


def with_time(function, clock):
    return type(function)(function.__code__, function.__globals__ | {"time": clock})


def singles(count: int) -> list[list[int]]:
    return [[position] for position in range(count)]


def attempts(source: data.Batches, count: int) -> list[int]:
    steps = [next(source)[0] for _ in range(count)]
    source.loader.close()
    assert [batch["position"].item() for batch in steps] == list(range(count))
    return [batch["attempt"].item() for batch in steps]


# ------------------------------------------------------------------------------ data


@pytest.mark.parametrize("workers", one_of([0, 2], 0))
@pytest.mark.parametrize(("missing", "seconds"), [(10, 50), (1, 1)], ids=["all", "one file"])
def test_briefly_missing_data_replaces_no_sample(missing, seconds, workers, clock):
    def read(position, attempt):
        if position in (3, 4) and attempt < missing and clock.now < seconds:
            raise OSError(f"{position}.png: no such file")
        return {"attempt": attempt}

    source = batches(read, singles(12), workers=workers, max_bad_fraction=0)
    assert attempts(source, 12) == [0] * 12
    assert seconds <= clock.now <= seconds + 3


def test_data_that_returns_between_two_attempts_is_not_replaced():
    failures = [OSError("no such file")] * 3

    def read(position, attempt):
        if failures:
            raise failures.pop()
        return {"attempt": attempt}

    assert data.Guarded(read)[0] == {"attempt": 0, "position": 0, "bad": []}


def test_damaged_samples_cost_a_hundredth_of_the_time(clock):
    def read(position, attempt):
        if position % 30 == 0 and attempt == 0:
            raise OSError(f"{position}.png: no such file")
        return {}

    source = batches(read, singles(1000))
    for _ in range(1000):
        next(source)
        clock.sleep(1)
    assert source.bad_samples() == 34 and clock.now == pytest.approx(1010)


def test_a_root_that_stays_away_is_waited_for_once(clock, tmp_path):
    for _ in range(3):
        with pytest.raises(FileNotFoundError):
            storage.read_patiently(tmp_path, storage.read_bytes, tmp_path / "a.png")
    assert clock.now == pytest.approx(storage.PATIENCE)


def reads_until_the_end(rng, share: float, samples: int) -> float:
    """When the rule ends a rank at a limit of 1 %, if it judges after each sample; or infinity."""
    good_before = np.cumsum(rng.geometric(share, int(2 * share * samples)) - 1)
    for bad, good in enumerate(good_before[good_before < samples].tolist(), 1):
        good = max(good + 1, 100)  # the first verdict after this sample: later ones are milder
        if data._exceeds(bad, good, 0.01):
            return good
    return np.inf


@pytest.mark.expensive
@pytest.mark.parametrize("ranks", [1, 8, 64])
@pytest.mark.parametrize("size", [1, pytest.param(10, marks=pytest.mark.slow)])
def test_max_bad_fraction_holds_on_any_number_of_ranks(ranks, size, monkeypatch):
    """`pytest -s` prints the figures."""
    monkeypatch.setattr(dist, "world_size", lambda: ranks)
    rng = np.random.default_rng(0)

    def ends(share: float, samples: int) -> np.ndarray:
        start = lambda: min(reads_until_the_end(rng, share, samples) for _ in range(ranks))
        found = np.array([start() for _ in range(100 * size)])
        ended = f"{np.isfinite(found).sum()} of {len(found)} starts end"
        print(f"{ranks} ranks, {share:.1%}: {ended}; median {np.median(found)}, last {found.max()}")
        return found

    assert np.isfinite(ends(0.005, 10_000 * size)).mean() < 0.01
    assert np.isfinite(ends(0.02, 10_000)).all()
    assert ends(0.1, 1000).max() <= 400


def test_a_limit_of_zero_ends_at_the_first_bad_sample():
    source = batches(dict, [], max_bad_fraction=0)
    source.count({"position": [0], "bad": []})
    with pytest.raises(dist.Failure, match="1 of 3 samples"):
        source.count({"position": [1], "bad": ["1.png: damaged"]})


def test_workers_run_with_a_long_tmpdir(tmp_path, monkeypatch):
    folder = tmp_path / (80 * "x")
    folder.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    samples = data.Guarded(lambda *_: {"process": os.getpid()})
    (batch,) = data.loader(samples, [[0]], 1)
    assert batch["process"] != os.getpid()


CLEANED = """
import shutil, tempfile
from types import SimpleNamespace
from common import config, data
tempfile.tempdir = tempfile.mkdtemp(dir="/tmp")
cfg = config.Config(dict(workers=1, accumulation=1, seed=0, max_bad_fraction=0, remote_cache=None))
log = SimpleNamespace(waited=0, warn=print, begin_step=id)
batches = data.Batches(lambda *_: {}, [[p] for p in range(9)], 0, cfg, log)
next(batches)
shutil.rmtree(tempfile.tempdir)
print([next(batches)[0]["position"].item() for _ in range(8)])
"""


@pytest.mark.parametrize("gpu", one_of([None, "h100"], None))
def test_workers_are_restarted_after_tmpdir_is_cleaned(gpu):
    output = runs.run("-c", CLEANED, gpu=gpu)
    assert "if TMPDIR was cleaned" in output and "[1, 2, 3, 4, 5, 6, 7, 8]" in output


def test_threads_load_where_workers_cannot_start(monkeypatch):
    monkeypatch.setattr(data.DataLoader, "__iter__", mock.Mock(side_effect=FULL))
    source = batches(lambda _, attempt: {"attempt": attempt}, singles(5), workers=1)
    assert attempts(source, 5) == [0] * 5


@pytest.mark.parametrize("protocol", [3, 4, 5])
def test_a_pickle_takes_its_size_in_memory_once(protocol, tmp_path):
    videos = [np.full(10**6, number, np.uint8) for number in range(10)]
    (tmp_path / "a.pkl").write_bytes(pickle.dumps(videos, protocol))
    tracemalloc.start()
    loaded = load_pickle(tmp_path / "a.pkl")
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert np.array_equal(loaded, videos) and peak < 1.2e7


# ------------------------------------------------------------------------------ disk and terminal


def test_failed_writes_are_repeated_unless_replaced(tmp_path):
    checkpoints = Checkpoints(tmp_path)
    with mock.patch("torch.save", side_effect=FULL):
        for step in (1, 2):
            checkpoints.save_parts(step, {"": {}})
            checkpoints.write("best.pt", checkpoint.write_file, tmp_path / "best.pt", step)
        checkpoints.wait()
    checkpoints.save_parts(3, {"": {}})
    checkpoints.wait()
    assert checkpoint.load_file(tmp_path / "best.pt") == 2
    assert list(checkpoints.record()["steps"]) == [3] and checkpoints.error is None


def test_the_last_save_waits_for_room(clock, tmp_path, monkeypatch):
    def fsync(_):
        if clock.now < 10:
            raise FULL

    monkeypatch.setattr(os, "fsync", fsync)
    checkpoints = Checkpoints(tmp_path)
    checkpoints.save_parts(1, {"": {}})
    checkpoints.finish()
    assert checkpoints.load().step == 1


def test_a_checkpoint_without_read_access_is_not_called_damaged(tmp_path, monkeypatch):
    checkpoints = Checkpoints(tmp_path)
    checkpoints.save_parts(1, {"": {}})
    checkpoints.finish()
    monkeypatch.setattr("zipfile.ZipFile", mock.Mock(side_effect=PermissionError))
    with pytest.raises(PermissionError, match=r"latest\.pt: permission denied: ask its owner"):
        checkpoints.load()


@pytest.mark.parametrize(("handler", "stops"), [("SIG_DFL", True), ("SIG_IGN", False)])
def test_a_hang_up_is_a_stop_signal_except_under_nohup(handler, stops):
    code = f"""
import signal, torch
from common.state import StepGuard
signal.signal(signal.SIGHUP, signal.{handler})
guard = StepGuard(torch.nn.Linear(1, 1))
signal.raise_signal(signal.SIGHUP)
print(guard.told_to_stop)
"""
    assert runs.run("-c", code) == f"{stops}\n"


def test_a_hanging_run_ends_although_it_cannot_print():
    code = """
import sys, time
from common.runtime import watch
sys.stderr = open("/dev/full", "w")
watch.start(0.1)
watch.at(0, "data")
time.sleep(5)
print("still running", flush=True)
"""
    assert "still running" not in runs.run("-c", code, code=1)


# ------------------------------------------------------------------------------ all together


@pytest.mark.expensive
def test_the_first_step_of_a_start_sums_like_later_ones_on_three_ranks(tmp_path):
    code = """
import torch
from common import dist
device = dist.start()
model = torch.nn.Sequential(*(torch.nn.Linear(30, 30) for _ in range(3)))
net = dist.parallel(model, device)
x = torch.linspace(-1, 2, 90).reshape(3, 30)
def gradients(module, x):
    model.zero_grad()
    module(x).square().mean().backward()
    return torch.cat([parameter.grad.flatten() for parameter in model.parameters()])
first, second = (gradients(net, x[dist.rank()]) for _ in range(2))
assert torch.equal(first, second)
torch.testing.assert_close(first, gradients(model, x))
del net
dist.finish()
"""
    (tmp_path / "twice.py").write_text(code)
    runs.run(tmp_path / "twice.py", ranks=3, PYTHONPATH=str(runs.ROOT))


def rank_zero(workspace: Path) -> int:
    return int((workspace / "lock").read_text().split()[-1])


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_four_ranks_outlast_a_full_disk_missing_data_and_a_hang_up(tmp_path, tmp_path_factory):
    """The real torchrun, disturbed from outside."""
    lbm, steps = SYSTEMS["lbm"], 32
    root = shutil.copytree(tiny_data(tmp_path_factory, "lbm"), tmp_path / "data")
    options = {"epochs": steps, "max_steps": steps, "max_bad_fraction": 0.01, "vis_every": 4}
    options |= {"save_every": 100, "validate_every": 5, "keep_last": 1}
    workspace, straight = tmp_path / "run", tmp_path / "straight"
    words = lbm.words(root, workspace, lbm.validate, options)
    job = runs.start(*words, ranks=4)
    lines = []

    def wait_for(text: str) -> None:
        for line in job.stdout:
            lines.append(line)
            if text in line:
                return
        pytest.fail(f"no {text!r} in:\n{''.join(lines)}")

    try:
        wait_for("step 2/")
        usual = resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.prlimit(rank_zero(workspace), resource.RLIMIT_FSIZE, (1, usual[1]))
        wait_for("progress.json was NOT saved")
        resource.prlimit(rank_zero(workspace), resource.RLIMIT_FSIZE, usual)

        wait_for("step 11/")
        (root / "movi_f").rename(root / "away")
        wait_for("attempts failed")
        time.sleep(1)
        (root / "away").rename(root / "movi_f")

        wait_for("step 21/")
        job.stdout.close()  # as a terminal that is gone, it takes no more lines
        job.send_signal(signal.SIGHUP)
        job.wait(300)
    finally:
        if job.poll() is None:
            forks.kill_all(job.pid)
    assert "stop signal: saved at step" in (workspace / "log.txt").read_text()
    assert 21 < Checkpoints(workspace / "checkpoint").load().step < steps

    runs.run(*words, ranks=4, timeout=600)
    runs.run(*lbm.words(root, straight, lbm.validate, options), ranks=4, timeout=600)
    runs.same_end(workspace, straight, steps)
    best = [checkpoint.load_file(run / "checkpoint/best.pt") for run in (workspace, straight)]
    assert runs.difference(*best) == []
    events = accumulated(workspace / "tb")
    assert {point.step for point in events.Scalars("loss/loss")} == set(range(1, steps + 1))
    assert events.Images("train/tracks")[-1].step == steps
