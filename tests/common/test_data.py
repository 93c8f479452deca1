"""Samples are pure functions of (seed, position), whatever the workers, the ranks or the restarts.
Bad ones are replaced and counted, and workers run in cramped containers.
"""

import errno
import os
import resource
import signal
import socket
import tempfile
import time
from itertools import count, islice
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from runs import difference, run

from common import config, data, dist, system, watch
from common.files import disk, storage
from common.log import Logger
from lbm import options as lbm


@pytest.fixture(autouse=True)
def no_wait_for_bad_samples(monkeypatch):
    monkeypatch.setattr(data, "_BRIEF_WAIT", 0)
    disk.tell_once.cache_clear()


def batches(read, plan, log=None, **options):
    cfg = {"workers": 0, "accumulation": 1, "max_bad_fraction": 0.05, "overfit": False}
    cfg |= {"remote_cache": None} | options
    return data.batches(read, plan, config.Config(cfg), log or Logger("unused"))


def singles(count: int) -> list[list[int]]:
    return [[position] for position in range(count)]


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


# ----------------------------------------------------------------------------- the order of samples


def test_rng_is_pure_and_streams_differ():
    draw = lambda *key: tuple(data.rng(*key).integers(0, 2**63, 4))
    keys = [(0, 0), (0, 1), (1, 0), (0, -1), (0, 2**32), (2**32, 0)]
    keys += [(0, 0, 0), (0, 0, 1), (0, 1, 0), (0, 0, 0, 0)]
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
        cfg.update(accumulation=accumulation, overfit=False)
        monkeypatch.setattr(data.dist, "world_size", lambda world=world: world)
        ranks = []
        for rank in range(world):
            monkeypatch.setattr(data.dist, "rank", lambda rank=rank: rank)
            ranks.append(list(islice(data.plan(cfg, 5 * 24), 2 * accumulation)))
        size = 24 // accumulation  # of a micro-batch on all ranks
        for micro, parts in enumerate(zip(*ranks, strict=True)):
            start = 5 * 24 + micro * size
            assert np.concatenate(parts).tolist() == list(range(start, start + size))


def test_a_set_that_is_smaller_than_a_step_gives_every_rank_every_step(monkeypatch):
    cfg = config.Config({"batch_size": 2, "accumulation": 1, "overfit": False})
    read = lambda position, attempt: {"item": data.epoch_item(0, position, 3)}
    monkeypatch.setattr(dist, "world_size", lambda: 4)
    items = []
    for rank in range(4):
        monkeypatch.setattr(dist, "rank", lambda rank=rank: rank)
        for (batch,) in islice(batches(read, data.plan(cfg, 0)), 3):
            items += batch["item"].tolist()
    assert sorted(items) == [0] * 8 + [1] * 8 + [2] * 8


@pytest.mark.parametrize(
    ("words", "ranks", "expected"),
    [
        ("", 4, 1),
        ("total_batch_size=16", 1, 4),
        ("total_batch_size=16", 4, 1),
        ("total_batch_size=16 accumulation=2", 2, 2),
        ("total_batch_size=16", 8, "pass --batch_size 2"),
        ("total_batch_size=16", 3, "pass --total_batch_size 24"),
        ("total_batch_size=16 accumulation=2", 1, "needs accumulation 4, not 2"),
        ("total_batch_size=0", 1, "a positive integer"),
    ],
)
def test_accumulation_follows_from_the_total(words, ranks, expected, monkeypatch):
    monkeypatch.setattr(dist, "world_size", lambda: ranks)
    cfg = lbm.parse(words.split())
    if isinstance(expected, str):
        with pytest.raises(ValueError, match=expected):
            data.fit_accumulation(cfg)
    else:
        data.fit_accumulation(cfg)
        assert cfg.accumulation == expected


# ------------------------------------------------------------------------------ batches


@pytest.mark.expensive
def test_batches_are_bit_identical_for_any_number_of_workers(monkeypatch):
    batches = [list(range(start, start + 4)) for start in range(0, 24, 4)]
    runs = []
    for workers, can_fork in ((0, True), (1, True), (3, True), (3, False)):  # else in threads
        monkeypatch.setattr(system, "CAN_FORK", can_fork)
        before = torch.get_rng_state()
        loader = data.loader(data.Guarded(read), (b for b in batches), workers)
        runs.append(list(loader))
        assert torch.equal(torch.get_rng_state(), before)
    first = runs[0]
    assert difference(runs, [first] * 4) == []
    assert [batch["position"].tolist() for batch in first] == batches
    assert first[0]["image"].dtype == torch.uint8 and first[0]["image"].shape == (4, 4, 5, 3)
    assert first[1]["bad"] == ["frame_4.png: corrupt"]
    assert difference(list(data.loader(data.Guarded(read), batches[3:], 1)), first[3:]) == []


def test_keys_may_carry_the_step():
    samples = data.Guarded(lambda key, attempt: {"step": key[1]})
    batch = next(data.loader(samples, [[(8, 3), (9, 3)]], 0))
    assert batch["position"].tolist() == [8, 9] and batch["step"].tolist() == [3, 3]


def test_unequal_shapes_name_the_entry():
    with pytest.raises(ValueError, match="cannot batch 'a'"):
        data.stack([{"a": np.zeros(2)}, {"a": np.zeros(3)}])


@pytest.mark.parametrize("lengths", [(1, 3), (2, 2)])
def test_samples_may_have_tensors_of_any_length_and_a_number_as_their_set(lengths):
    batch = data.stack([{"boxes": torch.ones(length, 4), "set": length} for length in lengths])
    assert torch.cat(batch["boxes"]).shape == (4, 4) and batch["set"].sum() == 4


def test_overfit_repeats_the_first_step_whatever_a_step_does_to_it():
    source = batches(lambda position, _: {"x": np.ones(2)}, singles(9), overfit=True)
    for (batch,) in islice(source, 3):
        assert batch["position"].item() == 0 and batch["x"].tolist() == [[1, 1]]
        batch["x"] += 1


@pytest.mark.parametrize(("accumulation", "workers", "ahead"), [(1, 1, 2), (9, 2, 10), (30, 1, 8)])
def test_workers_prepare_a_whole_step_up_to_8_batches_each(accumulation, workers, ahead):
    plan = ([number] for number in count())
    source = batches(lambda *_: {}, plan, accumulation=accumulation, workers=workers)
    step = next(source)
    source.close()
    assert [batch["position"].item() for batch in step] == list(range(accumulation))
    assert next(plan) == [accumulation + ahead]


@pytest.mark.expensive
def test_batches_that_wait_keep_no_file_open():
    read = lambda position, attempt: {key: np.zeros(2) for key in "abcde"}
    before = len(os.listdir("/dev/fd"))
    source = batches(read, singles(128), workers=1, accumulation=64)
    step = next(source)
    assert len(step) == 64 and len(os.listdir("/dev/fd")) < before + 40


# ------------------------------------------------------------------------------ bad samples


@pytest.mark.parametrize("workers", [0, 1])
def test_a_sample_that_never_reads_fails_with_its_reasons(workers):
    def broken(key, attempt):
        raise KeyError("intrinsics") if attempt else OSError("no_such.png: missing")

    reasons = r"sample 5: 10 attempts failed: no_such\.png: missing; .*\.py:\d+: KeyError: 'intri"
    with pytest.raises(RuntimeError, match=reasons) as error:
        next(data.loader(data.Guarded(broken), [[5]], workers))
    assert "killed" not in str(error.value) and "Traceback" not in str(error.value)


def with_faults(*faults: Exception):
    """Returns a `read` whose first attempts raise these."""

    def read(key, attempt):
        if attempt < len(faults):
            raise faults[attempt]
        return {"attempt": attempt}

    return read


@pytest.mark.parametrize("count", [1, 30])
def test_a_skipped_sample_is_replaced_by_the_next_attempt_and_is_not_unreadable(count):
    log = Logger("unused")
    read = with_faults(*[data.Skipped("a copy")] * count)
    (batch,) = next(batches(read, singles(1), log, max_bad_fraction=0))
    assert batch["attempt"].tolist() == [count] and log.bad_samples == 0


def test_an_unreadable_sample_among_skipped_ones_is_counted():
    read = with_faults(data.Skipped("a copy"), OSError("a.png"), data.Skipped("a copy"))
    sample = data.Guarded(read)[0]
    assert sample["attempt"] == 3 and len(sample["bad"]) == 1 and "a.png" in sample["bad"][0]


def test_a_set_of_skipped_samples_ends_the_run():
    with pytest.raises(dist.Failure, match=r"a copy.*--val null"):
        data.Guarded(with_faults(*[data.Skipped("a copy")] * 999))[0]


def test_bad_samples_are_named_once_and_limited(capsys):
    """A few samples are bad at first, then every other read fails."""

    def read(position, attempt):
        if attempt == 0 and (position % 40 == 3 or position >= 100):
            raise OSError(f"{position % 2}.png: missing")
        return {"x": np.zeros(2)}

    log = Logger("unused")
    several = batches(read, ([p, p + 1] for p in range(0, 200, 2)), log, accumulation=2)
    for _ in range(25):
        assert len(next(several)) == 2
    assert log.bad_samples == 3 and capsys.readouterr().out.count("1.png: missing") == 1
    with pytest.raises(RuntimeError, match=r"max_bad_fraction is 0\.05.*\.png"):
        for _ in range(25):
            next(several)
    assert capsys.readouterr().out.count(".png") == 1  # the other file


def test_a_limit_of_zero_ends_at_the_first_bad_sample():
    source = batches(read, singles(9), max_bad_fraction=0)
    assert len(list(islice(source, 4))) == 4
    with pytest.raises(dist.Failure, match=r"frame_4\.png"):
        next(source)


@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.parametrize(("bug", "named"), [("no_such_name", "NameError"), ("{}['x']", "KeyError")])
def test_a_bug_is_not_taken_for_a_bad_sample(bug, named, workers):
    log = Logger("unused")
    source = batches(lambda *_: eval(bug), singles(9), log, workers=workers, max_bad_fraction=1)
    with pytest.raises(dist.Failure, match=named):
        next(source)
    assert log.bad_samples == 0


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


# ------------------------------------------------------------------------------ outages


@pytest.fixture
def clock(monkeypatch):
    """A time that passes only by sleeping."""
    clock = SimpleNamespace(now=0.0)
    clock.monotonic = clock.perf_counter = lambda: clock.now
    clock.sleep = lambda seconds: setattr(clock, "now", clock.now + seconds)
    monkeypatch.setattr(data, "time", clock)
    # Not watch.time, which threads of earlier tests may use
    retries = type(watch.retries)(watch.retries.__code__, vars(watch) | {"time": clock})
    monkeypatch.setattr(watch, "retries", retries)
    return clock


def attempts(source, count: int) -> list[int]:
    steps = [next(source)[0] for _ in range(count)]
    source.close()
    assert [batch["position"].item() for batch in steps] == list(range(count))
    return [batch["attempt"].item() for batch in steps]


@pytest.mark.parametrize("workers", [0, 2])
def test_briefly_missing_data_replaces_no_sample(workers, clock):
    def read(position, attempt):
        if position in (3, 4) and clock.now < 50:
            raise OSError(f"{position}.png: no such file")
        return {"attempt": attempt}

    source = batches(read, singles(12), workers=workers, max_bad_fraction=0)
    assert attempts(source, 12) == [0] * 12
    assert 50 <= clock.now <= 53


def test_data_that_returns_between_two_attempts_is_not_replaced():
    failures = [OSError("no such file")] * 3

    def read(position, attempt):
        if failures:
            raise failures.pop()
        return {"attempt": attempt}

    assert data.Guarded(read)[0] == {"attempt": 0, "position": 0, "bad": []}


def test_a_root_that_stays_away_is_waited_for_once(clock, tmp_path):
    for _ in range(3):
        with pytest.raises(FileNotFoundError):
            storage.read_patiently(tmp_path, storage.read_bytes, tmp_path / "a.png")
    assert clock.now == pytest.approx(storage.PATIENCE)


# ---------------------------------------------------------------------------- workers in containers


def die(key, attempt):
    if key == 6:
        os.kill(os.getpid(), signal.SIGKILL)
    return {"x": np.zeros(3)}


def test_killed_worker_ends_with_a_clear_message(monkeypatch):
    # How often torch looks after its workers: every 5 s
    iterator = torch.utils.data.dataloader._MultiProcessingDataLoaderIter
    monkeypatch.setattr(iterator._try_get_data, "__defaults__", (0.2,))
    # As in a training: PyTorch's handler would raise at any moment, also in this loop
    monkeypatch.setattr("torch.utils.data._utils.signal_handling._SIGCHLD_handler_set", True)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    seen = 0
    with pytest.raises(RuntimeError, match=r"(?s)data worker.*`workers` \(now 2\)"):
        for _ in data.loader(data.Guarded(die), ([p] for p in range(100)), 2):
            seen += 1
    assert seen <= 6


def batches_during_shortage(count: int, full: range) -> list[dict]:
    """The batches of a worker that gets no shared memory for those in `full`.

    Its limit on the size of files makes PyTorch fail as it does when /dev/shm is full.
    """
    usual = resource.getrlimit(resource.RLIMIT_FSIZE)
    trainer = os.getpid()

    def sample(key: int, attempt: int) -> dict:
        assert os.getpid() != trainer
        resource.setrlimit(resource.RLIMIT_FSIZE, (0, usual[1]) if key in full else usual)
        process = {"pid": os.getpid(), "descriptors": len(os.listdir("/proc/self/fd"))}
        return {"x": np.full((2, 3), key, np.uint8)} | process

    batches = list(data.loader(data.Guarded(sample), [[key] for key in range(count)], workers=1))
    for left in Path("/dev/shm").glob(f"torch_{int(batches[0]['pid'])}_*"):  # by each failure
        left.unlink()
    assert [int(batch["x"][0, 0, 0]) for batch in batches] == list(range(count))
    return batches


@pytest.mark.timeout(120)
def test_batches_arrive_although_dev_shm_is_full(capsys):
    batches = batches_during_shortage(60, full=range(60))
    assert not any(batch["x"].is_shared() for batch in batches)
    assert batches[0]["x"].dtype == torch.uint8 and batches[1]["position"].dtype == torch.int64
    assert capsys.readouterr().out.count("/dev/shm is full") == 1
    # PyTorch leaks a descriptor with each failure, and these batches hold 240 arrays
    assert batches[-1]["descriptors"] - batches[1]["descriptors"] < 10


@pytest.mark.timeout(120)
def test_workers_return_to_dev_shm_after_a_brief_shortage(monkeypatch):
    is_shared = []
    receive = data._received

    def noting(batch: dict) -> dict:  # which then copies the tensors
        is_shared.append(torch.is_tensor(batch["x"]) and batch["x"].is_shared())
        return receive(batch)

    monkeypatch.setattr(data, "_received", noting)
    batches_during_shortage(12, full=range(2, 5))
    assert is_shared[:5] == [True, True, False, False, False]
    assert all(is_shared[8:])


def test_threads_load_where_workers_cannot_start(monkeypatch):
    """Their locks need room in /dev/shm, too."""

    def refuse(_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(data.DataLoader, "__iter__", refuse)
    batches = data.loader(data.Guarded(lambda *_: {}), [[0], [1], [2]], workers=1)
    assert [batch["position"].item() for batch in batches] == [0, 1, 2]


def test_workers_run_with_a_long_tmpdir(tmp_path, monkeypatch):
    folder = tmp_path / (80 * "x")
    folder.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    samples = data.Guarded(lambda *_: {"process": os.getpid()})
    (batch,) = data.loader(samples, [[0]], 1)
    assert batch["process"] != os.getpid()


@pytest.mark.timeout(120)
def test_workers_avoid_a_temporary_folder_that_cannot_hold_sockets(monkeypatch, capsys):
    bind = socket.socket.bind

    def refusing(self, address):
        if str(address).startswith(folder):
            raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))
        bind(self, address)

    with tempfile.TemporaryDirectory(dir="/tmp") as folder:  # tmp_path is too long for a socket
        monkeypatch.setattr(tempfile, "tempdir", folder)
        assert data._socket_folder() == folder
        monkeypatch.setattr(socket.socket, "bind", refusing)
        assert data._socket_folder() != folder
        samples = data.Guarded(lambda key, attempt: {"x": np.full(2, key)})
        batches = list(data.loader(samples, [[0], [1]], workers=1))
    assert [batch["x"].tolist() for batch in batches] == [[[0, 0]], [[1, 1]]]
    assert capsys.readouterr().out.count(f"TMPDIR {folder}") == 1


CLEANED = """
import shutil, tempfile
from common import data, dist
def main():
    tempfile.tempdir = tempfile.mkdtemp(dir="/tmp")
    batches = data.loader(data.Guarded(lambda *_: {}), [[it] for it in range(9)], workers=1)
    next(batches)
    shutil.rmtree(tempfile.tempdir)
    list(batches)
dist.run(main)
"""


def test_a_cleaned_tmpdir_is_named():
    assert "TMPDIR" in run("-c", CLEANED, code=2, timeout=120).splitlines()[-1]
