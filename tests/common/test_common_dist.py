"""torch.distributed helpers, with real processes under torchrun (two gloo ranks) and without it."""

import os
import runpy
import socket
import textwrap

import forks
import pytest
import torch

from common import dist, errors


def write_script(tmp_path, script: str) -> None:
    """A script with the modules imported and `out`, a folder."""
    head = """
        import os, signal, sys, time
        from pathlib import Path
        import torch
        from common import dist
        from common import watch
        torch.set_num_threads(1)
        out = Path(sys.argv[1])
    """
    (tmp_path / "script.py").write_text(textwrap.dedent(head) + textwrap.dedent(script))


def torchrun(root, tmp_path, script: str, code: int | None = 0) -> str:
    """Run a script on two ranks; returns its output."""
    write_script(tmp_path, script)
    run = forks.start(
        tmp_path / "script.py",
        tmp_path,
        ranks=2,
        output=tmp_path / "output",
        PYTHONPATH=str(root),
    )
    return run.end(code)


def test_without_torchrun():
    assert dist.start().type in ("cpu", "cuda")
    assert (dist.rank(), dist.world_size(), dist.is_main()) == (0, 1, True)
    assert dist.all_sum({"b": 2, "a": torch.tensor(1.5)}) == {"a": 1.5, "b": 2.0}
    assert dist.all_sum({}) == {}
    assert dist.gather({"x": 1}) == [{"x": 1}]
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


def test_memory_settings_of_the_user_count(monkeypatch):
    for name in ("PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_ALLOC_CONF"):
        monkeypatch.delenv(name, raising=False)
    dist.start()
    assert os.environ["PYTORCH_CUDA_ALLOC_CONF"] == "expandable_segments:True"
    monkeypatch.setenv("PYTORCH_CUDA_ALLOC_CONF", "max_split_size_mb:64")
    dist.start()
    assert os.environ["PYTORCH_CUDA_ALLOC_CONF"] == "max_split_size_mb:64"


def test_gradients_in_16_bits(root, tmp_path):
    script = """
        dist.start(60)
        model = torch.nn.Linear(3, 1)
        net = torch.nn.parallel.DistributedDataParallel(model)
        dist.choose_reduction(net, bf16_gradients=True)
        net(torch.full((1, 3), 0.1 + dist.rank())).sum().backward()
        rounded = torch.tensor([0.1, 1.1]).bfloat16()
        assert (model.weight.grad == rounded.mean().float()).all(), model.weight.grad
        del net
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
    assert second.endswith("has failed: data/list.txt: the disk is full\n")
    assert second.startswith("error: rank 1 ") and second.count("\n") == 1


def test_two_ranks_reduce(root, tmp_path):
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
        (out / f"done_{rank}").touch()
        dist.finish()
    """
    torchrun(root, tmp_path, script)
    assert (tmp_path / "done_0").exists() and (tmp_path / "done_1").exists()
