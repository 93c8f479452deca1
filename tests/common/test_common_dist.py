"""torch.distributed helpers, with real processes under torchrun (two gloo ranks) and without it."""

import os
import runpy
import socket
import textwrap
import time

import forks
import pytest
import torch

from common import dist
from common.runtime import errors, watch


def write_script(tmp_path, script: str) -> None:
    """A script with the modules imported and `out`, a folder."""
    head = """
        import os, signal, sys, time
        from pathlib import Path
        import torch
        from common import dist
        from common.runtime import watch
        from common.validation import broadcast_buffers
        from common.state import StepGuard
        flag = lambda value: dist.all_sum({"flag": float(value)})["flag"] > 0
        torch.set_num_threads(1)
        out = Path(sys.argv[1])
    """
    (tmp_path / "script.py").write_text(textwrap.dedent(head) + textwrap.dedent(script))


def torchrun(root, tmp_path, script: str, code: int | None = 0, restarts: int = 0) -> str:
    """Run a script on two ranks; returns its output."""
    write_script(tmp_path, script)
    run = forks.start(
        tmp_path / "script.py",
        tmp_path,
        ranks=2,
        restarts=restarts,
        output=tmp_path / "output",
        PYTHONPATH=str(root),
    )
    return run.end(code)


def test_without_torchrun():
    assert dist.start().type in ("cpu", "cuda")
    assert (dist.rank(), dist.world_size(), dist.is_main()) == (0, 1, True)
    watch.at(0, "test")
    assert dist.all_sum({"b": 2, "a": torch.tensor(1.5)}) == {"a": 1.5, "b": 2.0}
    assert dist.all_sum({}) == {}
    assert dist.gather({"x": 1}) == [{"x": 1}]
    model = torch.nn.Linear(2, 1)
    torch.nn.init.constant_(model.weight, float("nan"))
    dist.check_drift(model, 0)
    assert dist.parallel(model, torch.device("cpu")) is model
    dist.finish()


@pytest.mark.parametrize(
    ("file", "line", "said"),
    [
        ("lbm/train.py", "raise ValueError('lr is x')", "lr is x"),
        ("lbm/readers.py", "raise FileNotFoundError('a.png: no such file')", "a.png: no such file"),
        ("common/guard.py", "raise Failure('20 bad steps')", "20 bad steps"),
        # These may be mistakes in the command or in the code
        ("lbm/model.py", "raise ValueError('width is 3')", "width is 3 (lbm/model.py:2)"),
        ("lbm/nets/cells.py", "raise ValueError('no')", "no (lbm/nets/cells.py:2)"),
        ("lbm/draw.py", "open('a.png')", "No such file or directory: 'a.png' (lbm/draw.py:2)"),
        (
            "lbm/loss.py",
            "raise RuntimeError('pair.cc:561: Connection closed by peer [10.0.0.2]:24974')",
            "another process has exited: see its output; run the same command to resume",
        ),
        # These are mistakes in the code
        ("lbm/loss.py", "raise RuntimeError('wrong shape')", None),
        ("lbm/loss.py", "torch.ones(2) + torch.ones(3)", None),
        ("lbm/dataset.py", "int('word')", None),
        ("lbm/dataset.py", "{}['key']", None),
        (".venv/lib/python3/site-packages/torch/nn.py", "raise ValueError('wrong shape')", None),
    ],
)
def test_a_mistake_is_told_in_a_line_and_a_fault_with_its_place(
    file, line, said, tmp_path, monkeypatch, capsys
):
    monkeypatch.setattr(errors, "ROOT", tmp_path)
    for path, text in ((file, f"def work():\n    {line}\n"), ("main.py", "main = lambda: work()")):
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(text)
    names = {"torch": torch, "Failure": dist.Failure}
    names |= runpy.run_path(str(tmp_path / file), names)
    main = runpy.run_path(str(tmp_path / "main.py"), names)["main"]
    if said is None:
        with pytest.raises((RuntimeError, ValueError, KeyError)):
            dist.run(main)
        assert not capsys.readouterr().err
        return
    with pytest.raises(SystemExit, match="2"):
        dist.run(main)
    error = capsys.readouterr().err
    assert error.startswith("error: ") and error.endswith(f"{said}\n") and error.count("\n") == 1
    monkeypatch.setenv("TRACEBACK", "1")
    with pytest.raises((OSError, ValueError, RuntimeError)):
        dist.run(main)


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("raise dist.Failure('20 bad steps')", "traceback : error: 20 bad steps"),
        ("torch.ones(2) + torch.ones(3)", "script.py"),
    ],
)
def test_torchruns_report_quotes_the_error(line, said, root, tmp_path):
    output = torchrun(root, tmp_path, f"def main():\n    {line}\ndist.run(main)", code=None)
    assert said in output.partition("Root Cause")[2]


def test_a_timeout_of_0_is_none(monkeypatch):
    waits = []
    monkeypatch.setattr(watch, "start", waits.append)
    dist.start(0)
    dist.start(5)
    assert waits[0] > 10**6 and waits[1] == 5


def test_step_seeds_are_pure_and_distinct():
    seeds = []
    for key in [(0, 0), (0, 1), (1, 0), (0, 0, 1), (0, 1, 1), (2**40, 0)]:
        dist.seed_step(*key)
        seeds.append(torch.initial_seed())
    assert len(set(seeds)) == len(seeds) and all(0 <= seed < 2**64 for seed in seeds)
    assert any(seed >> 60 for seed in seeds)
    dist.seed_step(3, 4, 1)
    first = torch.rand(3)
    torch.rand(7)
    dist.seed_step(3, 4, 1)
    assert torch.equal(first, torch.rand(3))
    dist.seed_step(3, 5, 1)
    assert not torch.equal(first, torch.rand(3))


def test_autocast_dtype_on_the_cpu(capsys):
    cpu = torch.device("cpu")
    assert dist.autocast_dtype("off", cpu) is None and dist.autocast_dtype(False, cpu) is None
    assert (
        dist.autocast_dtype("on", cpu)
        is dist.autocast_dtype("bf16", cpu)
        is dist.autocast_dtype("1", cpu)
        is torch.bfloat16
    )
    assert capsys.readouterr().out == ""
    assert dist.autocast_dtype("fp16", cpu) is torch.bfloat16
    assert "bf16 instead of fp16" in capsys.readouterr().out
    with pytest.raises(ValueError, match="amp must be"):
        dist.autocast_dtype("fp8", cpu)


def test_checksum_sees_any_bit_and_the_order():
    tensors = [
        torch.randn(5), torch.randn(2, 3).bfloat16(), torch.arange(4), torch.tensor([True, False]),
        torch.zeros(0),
    ]  # fmt: skip
    base = dist.checksum(tensors)
    assert base.shape == () and base.dtype == torch.int64
    assert torch.equal(base, dist.checksum([t.clone() for t in tensors]))
    assert base != dist.checksum(tensors[::-1])
    for i, tensor in enumerate(tensors[:4]):
        changed = [t.clone() for t in tensors]
        changed[i].view(torch.uint8).view(-1)[0] ^= 1
        assert dist.checksum(changed) != base, tensor.dtype


def test_memory_settings_of_the_user_count(monkeypatch):
    for name in ("PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_ALLOC_CONF"):
        monkeypatch.delenv(name, raising=False)
    dist.start()
    assert os.environ["PYTORCH_CUDA_ALLOC_CONF"] == "expandable_segments:True"
    monkeypatch.setenv("PYTORCH_CUDA_ALLOC_CONF", "max_split_size_mb:64")
    dist.start()
    assert os.environ["PYTORCH_CUDA_ALLOC_CONF"] == "max_split_size_mb:64"


def test_gradients_in_16_bits_and_one_collective_for_all_flags(root, tmp_path):
    script = """
        device = dist.start(60)
        model = torch.nn.Linear(3, 1)
        net = dist.parallel(model, device, bf16_gradients=True)
        net(torch.full((1, 3), 0.1 + dist.rank())).sum().backward()
        rounded = torch.tensor([0.1, 1.1]).bfloat16()
        assert (model.weight.grad == rounded.mean().float()).all(), model.weight.grad

        calls = []
        for name in ("all_reduce", "all_gather_object", "broadcast", "barrier"):
            original = getattr(torch.distributed, name)
            setattr(torch.distributed, name, lambda *args, f=original, **options: (
                calls.append(f.__name__), f(*args, **options)))
        guard = StepGuard(model)
        optimizer = torch.optim.AdamW(model.parameters(), fused=True)
        guard.read_last()
        guard.check(optimizer, torch.ones(()), torch.ones(()), "")
        guard.read_last()
        assert calls == ["all_reduce"], calls
        dist.finish()
    """
    torchrun(root, tmp_path, script)


def start_two(root, tmp_path, script: str) -> list:
    """Two processes that are started one by one, as by srun: rank 0 holds the store."""
    write_script(tmp_path, script)
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    runs = []
    for rank in range(2):
        names = {"RANK": rank, "WORLD_SIZE": 2, "LOCAL_RANK": rank, "LOCAL_WORLD_SIZE": 2}
        names |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "PYTHONPATH": root}
        values = {name: str(value) for name, value in names.items()}
        output = tmp_path / f"output{rank}"
        runs.append(forks.start(tmp_path / "script.py", tmp_path, output=output, **values))
    return runs


def test_the_store_of_rank_0_stays_until_all_have_left(root, tmp_path):
    script = """
        dist.start(60)
        if dist.rank() == 1:
            time.sleep(0.5)  # rank 0 has long come to its end
        dist.first(lambda: None)
        dist.finish()
        """
    for run in start_two(root, tmp_path, script):
        run.end(0)


def test_all_ranks_name_what_has_failed_on_the_first(root, tmp_path):
    script = """
        def fail():
            time.sleep(0.2)
            raise dist.Failure("data/list.txt: the disk is full")

        def main():
            dist.start(60)
            dist.first(fail)

        dist.run(main)
        """
    first, second = (run.end(2) for run in start_two(root, tmp_path, script))
    assert first == "error: data/list.txt: the disk is full\n"
    assert second.endswith("which failed: data/list.txt: the disk is full\n")
    assert second.startswith("error: rank 1 ") and second.count("\n") == 1


def test_two_ranks_reduce_and_agree_to_stop(root, tmp_path):
    """Rank 1 signals itself at steps of its own; both ranks must stop at the same step, and a
    second signal does no harm.
    """
    script = """
        assert dist.start(60) == torch.device("cpu")
        rank = dist.rank()
        assert dist.world_size() == 2 and dist.is_main() == (rank == 0)
        sums = dist.all_sum({("b", "a")[rank]: rank, ("a", "b")[rank]: torch.tensor(10.0 + rank)})
        assert sums == {"a": 10.0 + 1, "b": 0 + 11.0}, sums
        assert dist.all_sum({"big": 2.0**53 + 2 * rank}) == {"big": 2.0**54 + 2}
        assert dist.gather([rank] * rank) == [[], [1]]
        norm = torch.nn.BatchNorm1d(2)
        norm.running_mean.fill_(rank + 3)
        broadcast_buffers(norm)
        assert norm.running_mean.tolist() == [3, 3]
        model = torch.nn.Linear(30, 30)
        torch.manual_seed(0)
        torch.nn.init.normal_(model.weight), torch.nn.init.zeros_(model.bias)
        dist.check_drift(model, 6)
        with torch.no_grad():
            model.weight[3, 4] += rank * 1e-6
        try:
            dist.check_drift(model, 7)
            raise AssertionError
        except RuntimeError as error:
            assert "differ at step 7" in str(error)
        guard = StepGuard(model, say=lambda _: None)
        optimizer = torch.optim.AdamW(model.parameters(), fused=True)
        for step in range(1000):
            if rank == 1 and step in (17, 18):
                os.kill(os.getpid(), signal.SIGUSR1 if step == 17 else signal.SIGTERM)
            guard.read_last()
            guard.check(optimizer, torch.ones(()), torch.ones(()), "")
            if guard.stopping:
                break
            time.sleep(0.001 * rank)
        (out / f"stopped_{rank}").write_text(str(step))
        watch.at(0, "saving")
        dist.finish()
    """
    torchrun(root, tmp_path, script)
    assert (tmp_path / "stopped_0").read_text() == (tmp_path / "stopped_1").read_text() == "18"


@pytest.mark.expensive
def test_a_rank_waits_for_as_long_as_another_one_works(root, tmp_path):
    """Each time for longer than the time-out, and without the seconds that connecting may take."""
    script = """
        dist.start(1.5)
        watch._CONNECTING = 0
        watch._REPORT_EVERY = 0.5
        is_slow = dist.rank() == 1

        def list_set():
            watch.note("listing data/scannet")
            time.sleep(2.2 * is_slow)

        import socket
        socket.gethostname = lambda: f"machine{dist.rank()}"
        os.environ["LOCAL_RANK"] = "0"
        dist.first(list_set, on_each_machine=True)
        assert dist.gather(dist.rank()) == [0, 1]

        for item in range(11 if is_slow else 1):  # unequal shares
            watch.at(item, "cache")
            time.sleep(0.2)
        assert flag(is_slow)

        if is_slow:
            watch._begin_compiling()
            time.sleep(2.2)
            watch._end_compiling()
        torch.distributed.all_reduce(torch.ones(1))
        dist.finish()
    """
    lines = [line for line in torchrun(root, tmp_path, script).splitlines() if "waiting" in line]
    assert all(line.startswith("rank 0 is waiting for rank 1 (host machine1,") for line in lines)
    phases = {line.split("'")[1] for line in lines}
    assert phases == {"listing data/scannet", "cache", "cache, compiling"}


@pytest.mark.parametrize("stopped", [1, pytest.param(0, marks=pytest.mark.slow)])  # 0 has the store
def test_a_wait_before_the_first_mark_ends_when_the_other_rank_stops(stopped, root, tmp_path):
    script = f"""
        dist.start(1)
        watch._CONNECTING = 0
        if dist.rank() == {stopped}:
            os.kill(os.getpid(), signal.SIGSTOP)
        dist.gather(None)
    """
    ranks = start_two(root, tmp_path, script)
    try:
        output = ranks[1 - stopped].end(code=1, timeout=60)
    finally:
        for process in ranks:
            process.kill()
    assert f"TimeoutError: rank {1 - stopped} " in output and "in phase 'start'" in output


def test_a_hanging_rank_ends_the_run_with_rank_step_and_phase(root, tmp_path):
    """Rank 1 sleeps in its data at step 3 while rank 0 waits for it in a collective: both places
    are named, and soon.
    """
    start = time.monotonic()
    script = """
        dist.start(2)
        for step in range(100):
            watch.at(step, "data")
            if dist.rank() == 1 and step == 3:
                time.sleep(1000)
            watch.at(step, "backward")
            flag(False)
    """
    output = torchrun(root, tmp_path, script, code=None)
    assert time.monotonic() - start < 60
    assert "TimeoutError: rank " in output and "no progress for" in output
    for place in (
        "rank 0 (host ",
        ") at step 3 in phase 'backward'",
        "rank 1 (host ",
        ") at step 3 in phase 'data'",
    ):
        assert place in output, output[-3000:]


def test_a_frozen_rank_is_told_by_its_last_mark(root, tmp_path):
    """A frozen process cannot speak: the other names it from what it published last. Two processes
    without a launcher.
    """
    script = """
        dist.start(2)
        for step in range(100):
            watch.at(step, "forward")
            if dist.rank() == 1 and step == 2:
                time.sleep(0.6)  # the watch publishes
                os.kill(os.getpid(), signal.SIGSTOP)
            flag(False)
    """
    write_script(tmp_path, script)
    with socket.socket() as free:
        free.bind(("localhost", 0))
        port = free.getsockname()[1]
    address = {"MASTER_ADDR": "localhost", "MASTER_PORT": str(port), "WORLD_SIZE": "2"}
    ranks = []
    for rank in "01":
        ranks.append(
            forks.start(
                tmp_path / "script.py",
                tmp_path,
                output=tmp_path / f"output_{rank}",
                PYTHONPATH=str(root),
                RANK=rank,
                **address,
            )
        )
    try:
        output = ranks[0].end(code=1, timeout=60)
    finally:
        for process in ranks:
            process.kill()
    assert "TimeoutError: rank 0 " in output
    assert any(
        "rank 1" in line and "at step 2 in phase 'forward'" in line for line in output.splitlines()
    ), output[-3000:]


def test_a_dead_rank_ends_the_other_with_a_message(root, tmp_path):
    script = """
        dist.start(30)
        for step in range(5):
            watch.at(step, "forward")
            signal.signal(signal.SIGTERM, signal.SIG_IGN)  # the launcher sends it soon
            if dist.rank() == 1 and step == 2:
                os.kill(os.getpid(), signal.SIGKILL)
            try:
                flag(False)
            except RuntimeError as error:
                (out / "told").write_text(str(error))
                raise
    """
    torchrun(root, tmp_path, script, code=None)
    told = (tmp_path / "told").read_text()
    assert "rank 0" in told and "at step 2 in phase 'forward': another rank has failed" in told


@pytest.mark.expensive
def test_restart_after_a_dead_rank_starts_clean(root, tmp_path):
    """torchrun --max-restarts 1: the second attempt meets no marks of the first."""
    script = """
        dist.start(30)
        if dist.rank() == 1 and not (out / "died").exists():
            (out / "died").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        for step in range(3):
            watch.at(step, "forward")
            assert flag(True)
        (out / f"finished_{dist.rank()}").touch()
        dist.finish()
    """
    torchrun(root, tmp_path, script, restarts=1)
    assert (tmp_path / "finished_0").exists() and (tmp_path / "finished_1").exists()
