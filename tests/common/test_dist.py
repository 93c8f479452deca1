"""torch.distributed helpers: alone, under torchrun, and under the launchers of clusters."""

import os
import socket
import textwrap
import time
from datetime import timedelta
from types import SimpleNamespace

import forks
import pytest
import runs
import torch
from systems import NAMES

from common import dist

HEAD = """
import time
import torch
from common import dist
"""


def program(folder, code: str):
    (folder / "script.py").write_text(HEAD + textwrap.dedent(code))
    return folder / "script.py"


def torchrun(folder, script: str, code: int | None = 0) -> str:
    return runs.run(program(folder, script), ranks=2, code=code, PYTHONPATH=str(runs.ROOT))


def start_two(folder, script: str, code: int) -> list[str]:
    """The outputs of two processes that are started one by one, as by srun, without torchrun's
    store: rank 0 holds it.
    """
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        env = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free.getsockname()[1])}
    env |= {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2", "PYTHONPATH": str(runs.ROOT)}
    path = program(folder, script)
    ranks = [forks.start(path, output=folder / it, RANK=it, LOCAL_RANK=it, **env) for it in "01"]
    return [rank.end(code) for rank in ranks]


def test_without_torchrun():
    assert dist.start().type in ("cpu", "cuda")
    assert (dist.rank(), dist.world_size(), dist.is_main()) == (0, 1, True)
    assert dist.all_sum({"b": 2, "a": torch.tensor(1.5)}) == {"a": 1.5, "b": 2.0}
    assert dist.all_sum({}) == {}
    assert dist.gather({"x": 1}) == [{"x": 1}]
    dist.finish()


def test_step_seeds_are_pure_and_distinct():
    seeds = []
    for key in [(0, 0), (0, 1), (1, 0), (2**40, 0)]:
        dist.seed_step(*key)
        seeds.append(torch.initial_seed())
    assert len(set(seeds)) == len(seeds) and all(0 <= seed < 2**64 for seed in seeds)
    assert any(seed >> 60 for seed in seeds)
    dist.seed_step(3, 4)
    first = torch.rand(3)
    torch.rand(7)
    dist.seed_step(3, 4)
    assert torch.equal(first, torch.rand(3))
    dist.seed_step(3, 5)
    assert not torch.equal(first, torch.rand(3))


def test_autocast_dtype_on_the_cpu(capsys):
    dtype = lambda amp: dist.autocast_dtype(amp, torch.device("cpu"))
    assert dtype("off") is dtype(False) is None
    assert dtype("on") is dtype("bf16") is dtype("1") is torch.bfloat16
    assert capsys.readouterr().out == ""
    assert dtype("fp16") is torch.bfloat16 and "fp16" in capsys.readouterr().out
    with pytest.raises(ValueError, match="amp"):
        dtype("fp8")


# ------------------------------------------------------------------------------ two ranks


def test_two_ranks_reduce(tmp_path):
    script = """
        assert dist.start(60) == torch.device("cpu")
        rank = dist.rank()
        assert dist.world_size() == 2 and dist.is_main() == (rank == 0)
        sums = dist.all_sum({("b", "a")[rank]: rank, ("a", "b")[rank]: torch.tensor(10.0 + rank)})
        assert sums == {"a": 10.0 + 1, "b": 0 + 11.0}, sums
        assert dist.all_sum({"big": 2.0**53 + 2 * rank}) == {"big": 2.0**54 + 2}
        assert dist.gather([rank] * rank) == [[], [1]]
        first = dist.from_first({"w": torch.full((2, 3), 3.0 + rank).bfloat16()})
        assert first["w"].tolist() == [[3] * 3] * 2
        dist.seed_step(0, 0)
        assert len(set(dist.gather(torch.initial_seed()))) == 2

        model = torch.nn.Linear(3, 1)
        net = torch.nn.parallel.DistributedDataParallel(model)
        dist.choose_reduction(net, bf16_gradients=True)
        net(torch.full((1, 3), 0.1 + rank)).sum().backward()
        rounded = torch.tensor([0.1, 1.1]).bfloat16()
        assert (model.weight.grad == rounded.mean().float()).all(), model.weight.grad
        del net
        print("CHECKED", flush=True)
        dist.finish()
    """
    assert torchrun(tmp_path, script).count("CHECKED") == 2


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("raise dist.Failure('20 bad steps')", "traceback : error: 20 bad steps"),
        ("torch.ones(2) + torch.ones(3)", "script.py"),
    ],
)
def test_torchruns_report_quotes_the_error(line, said, tmp_path):
    output = torchrun(tmp_path, f"def main():\n    {line}\ndist.run(main)", code=None)
    assert said in output.partition("Root Cause")[2]


@pytest.mark.parametrize("stream", ["stdout", "stderr"])
def test_lines_that_two_ranks_print_at_once_stay_whole(stream, tmp_path):
    script = f"""
        import sys
        sys.{stream}.reconfigure(write_through=True, line_buffering=False)  # as in python -u

        class Late:
            def __str__(self):
                dist.gather(None)  # both ranks have begun their line
                return "line"

        def main():
            dist.start(60)
            print("whole", Late(), file=sys.{stream})

        dist.run(main)
        """
    assert torchrun(tmp_path, script).splitlines().count("whole line") == 2


def test_the_store_of_rank_0_stays_until_all_have_left(tmp_path):
    script = """
        dist.start(60)
        if dist.rank() == 1:
            time.sleep(0.5)  # rank 0 has long come to its end
        dist.first(lambda: None)
        dist.finish()
        """
    start_two(tmp_path, script, code=0)


def test_all_ranks_name_what_has_failed_on_the_first(tmp_path):
    script = """
        def fail():
            time.sleep(0.2)
            raise dist.Failure("data/list.txt: the disk is full")

        def main():
            dist.start(60)
            dist.first(fail)

        dist.run(main)
        """
    first, second = start_two(tmp_path, script, code=2)
    assert first == "error: data/list.txt: the disk is full\n"
    assert second.endswith("has failed: data/list.txt: the disk is full\n")
    assert second.startswith("error: rank 1 ") and second.count("\n") == 1


# ------------------------------------------------------------------------------ launchers


@pytest.mark.parametrize("name", NAMES)
def test_srun_without_torchrun_is_refused(name, monkeypatch):
    monkeypatch.setenv("SLURM_STEP_NUM_TASKS", "4")
    output = runs.script(f"{name}/train.py", "--config", f"{name}/configs/tiny.yaml", code=2)
    assert output.startswith("error: srun ") and "torchrun" in output and output.count("\n") == 1


@pytest.mark.parametrize(
    ("variables", "refused"),
    [
        ({"OMPI_COMM_WORLD_SIZE": "2"}, True),
        ({"OMPI_COMM_WORLD_SIZE": "2", "WORLD_SIZE": "2"}, True),
        ({"OMPI_COMM_WORLD_SIZE": "2", "WORLD_SIZE": "2", "RANK": "1"}, False),
        ({"SLURM_STEP_NUM_TASKS": "1"}, False),
        ({"SLURM_NTASKS": "4"}, False),  # in the job script itself
        ({"SLURM_STEP_NUM_TASKS": "4", "WORLD_SIZE": "1"}, False),
        ({"SLURM_STEP_NUM_TASKS": "4", "SLURM_PTY_PORT": "40000"}, False),
    ],
)
def test_only_tasks_that_would_train_alone_are_refused(variables, refused, monkeypatch):
    monkeypatch.setattr(os, "environ", variables)
    if refused:
        with pytest.raises(ValueError, match=r"mpirun .* 2 tasks"):
            dist.needs_group()
    else:
        assert dist.needs_group() == ("RANK" in variables)


@pytest.mark.parametrize(
    ("other", "backend", "words"),
    [("second", "cpu:gloo,cuda:nccl", "NCCL"), ("first", "gloo", "gloo"), ("none", "gloo", "gloo")],
)
def test_the_back_end_is_named_and_a_slow_one_explained(other, backend, words, monkeypatch, capsys):
    """Rank 0 of two, whose partner has another GPU, the same one, or none."""
    store = torch.distributed.HashStore()
    store.set("gpu/1", other)
    properties = SimpleNamespace(uuid="first")
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "2")
    monkeypatch.setattr(dist, "own_store", lambda store, *_: store)
    monkeypatch.setattr(torch.distributed, "rendezvous", lambda *_, **__: iter([(store, 0, 2)]))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "current_device", lambda: 0)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: properties)
    assert dist.group_options(10)["backend"] == backend
    assert ("--nproc_per_node" in capsys.readouterr().out) == (backend == "gloo")

    monkeypatch.setattr(torch.distributed, "get_backend", lambda: backend)
    monkeypatch.setattr(torch.distributed, "is_initialized", lambda: True)
    monkeypatch.setattr(dist, "world_size", lambda: 2)
    cfg = SimpleNamespace(amp="off", allow_tf32=False, deterministic=False)
    assert dist.set_backend(cfg, torch.device("cpu")).endswith(f"2 processes over {words}")


def test_a_rank_without_an_address_is_told_what_is_missing(monkeypatch):
    monkeypatch.setattr(os, "environ", {"RANK": "0", "WORLD_SIZE": "2"})
    with pytest.raises(ValueError, match="MASTER_ADDR, MASTER_PORT"):
        dist.group_options(1)


def test_ranks_that_never_start_are_named():
    store = torch.distributed.HashStore()
    store.set_timeout(timedelta(seconds=0.1))
    store.set("token/2", "started")
    with pytest.raises(TimeoutError, match=r"missing: 1, 3\)"):
        dist.own_store(store, 0, 4, time.monotonic() + 60)


def test_a_first_rank_that_nobody_joins_ends_with_a_message(monkeypatch):
    variables = {"RANK": "0", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    monkeypatch.setattr(os, "environ", variables)
    with pytest.raises(dist.Failure, match=r"rendezvous at 127\.0\.0\.1:0 failed \(Timed out"):
        dist.group_options(0.1)


def test_the_interface_to_the_main_machine(tmp_path, monkeypatch):
    """By the narrowest route; this machine's own name may stand for 127.0.1.1."""
    routes = """Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT
        wifi0 00000000 0100A8C0 0003 0 0 600 00000000 0 0 0
        slow0 00000000 0100A8C0 0003 0 0 100 00000000 0 0 0
        slow0 0000000A 00000000 0001 0 0 100 000000FF 0 0 0
        fast0 0002010A 00000000 0001 0 0 100 00FFFFFF 0 0 0"""
    (tmp_path / "route").write_text(routes)
    monkeypatch.setattr(dist, "ROUTES", tmp_path / "route")
    assert dist.interface_to("10.1.2.9") == "fast0"
    assert dist.interface_to("10.1.3.9") == dist.interface_to("127.0.1.1") == "slow0"
    monkeypatch.setattr(dist, "ROUTES", tmp_path / "none")
    assert dist.interface_to("127.0.0.1") is None
