"""What clusters and containers do differently: launchers, time limits, a small /dev/shm, network
file systems, nodes without internet.
"""

import errno
import mmap
import os
import re
import runpy
import signal
import socket
import stat
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import forks
import huggingface_hub
import numpy as np
import pytest
import safetensors.torch
import torch
from runs import ENV, ROOT, metrics, script
from systems import NAMES, SYSTEMS, tiny_data
from test_common_checkpoint import holds, parts, saved

from common import data, dist, gpu, log, rendezvous, watch
from common.checkpoint import Checkpoints
from common.files import disk, storage
from common.files.lines import Lines
from common.state import StepGuard
from common.weights import read_weights
from common.zoo import hub
from common.zoo.messages import describe


@pytest.fixture(autouse=True)
def warnings_come_again():
    disk.tell_once.cache_clear()


@pytest.fixture
def words(tmp_path, tmp_path_factory):
    """The command of a tiny training of a system, with further options."""

    def of(name: str, *options: dict) -> list[str]:
        system = SYSTEMS[name]
        folder = tiny_data(tmp_path_factory, name)
        return system.words(folder, tmp_path / "run", system.one, {"workers": 0}, *options)

    return of


# ------------------------------------------------------------------------------ launchers


@pytest.mark.parametrize("name", NAMES)
def test_srun_without_torchrun_is_refused(name, monkeypatch):
    monkeypatch.setenv("SLURM_STEP_NUM_TASKS", "4")
    output = script(f"{name}/train.py", "--config", f"{name}/configs/tiny.yaml", code=2)
    assert output.startswith("error: srun has started 4 tasks") and "torchrun" in output
    assert output.count("\n") == 1


@pytest.mark.parametrize(
    ("variables", "refused"),
    [
        ({"OMPI_COMM_WORLD_SIZE": "2"}, True),
        ({"SLURM_STEP_NUM_TASKS": "1"}, False),
        ({"SLURM_NTASKS": "4"}, False),  # in the job script itself
        ({"SLURM_STEP_NUM_TASKS": "4", "WORLD_SIZE": "1"}, False),
        ({"SLURM_STEP_NUM_TASKS": "4", "SLURM_PTY_PORT": "40000"}, False),
    ],
)
def test_only_tasks_that_would_train_alone_are_refused(variables, refused, monkeypatch):
    monkeypatch.setattr(os, "environ", variables)
    if refused:
        with pytest.raises(ValueError, match="mpirun has started 2 tasks"):
            dist.check_launcher()
    else:
        assert dist.check_launcher() is None


@pytest.mark.parametrize(
    ("other", "backend", "words"),
    [("second", "cpu:gloo,cuda:nccl", "NCCL"), ("first", "gloo", "gloo"), ("none", "gloo", "gloo")],
)
def test_the_back_end_is_named_and_a_slow_one_explained(other, backend, words, monkeypatch, capsys):
    """Rank 0 of two, whose partner has another GPU, the same one, or none."""
    store = torch.distributed.HashStore()
    store.set("gpu/1", other)
    joined = []
    properties = SimpleNamespace(uuid="first")
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "2")
    monkeypatch.setattr(watch, "ranks", {})
    monkeypatch.setattr(rendezvous, "own_store", lambda store, *_: store)
    monkeypatch.setattr(torch.distributed, "rendezvous", lambda *_, **__: iter([(store, 0, 2)]))
    monkeypatch.setattr(torch.distributed, "init_process_group", lambda it, **_: joined.append(it))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "current_device", lambda: 0)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: properties)
    rendezvous.join(10)
    assert joined == [backend]
    warned = "slower than NCCL: set --nproc_per_node to the number of GPUs (1 here)"
    assert (warned in capsys.readouterr().out) == (backend == "gloo")

    monkeypatch.setattr(torch.distributed, "get_backend", lambda: backend)
    monkeypatch.setattr(dist, "world_size", lambda: 2)
    assert dist.communication() == f"2 processes over {words}"


@pytest.mark.parametrize(
    ("release", "setting"),
    [("6.8.0-generic", "expandable_segments:True"), ("5.15.1-microsoft-standard-WSL2", None)],
)
def test_expandable_segments_stay_off_under_wsl(release, setting, monkeypatch):
    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr("platform.release", lambda: release)
    monkeypatch.setattr(gpu, "system", SimpleNamespace(**runpy.run_path(gpu.system.__file__)))
    gpu.configure_allocator()
    assert os.environ.get("PYTORCH_CUDA_ALLOC_CONF") == setting


# What the job script calls of SLURM, for two nodes at the loopback address
SLURM = {
    "srun": """
        while [[ $1 == --* ]]; do shift; done
        for node in 0 1; do
            SLURM_STEP_NUM_TASKS=2 SLURM_NODEID=$node SLURM_PROCID=$node "$@" &
            echo $! >> "$JOB/tasks"
        done
        wait $! && wait
    """,
    "scancel": """
        [ "$*" = "--signal=TERM $SLURM_JOB_ID.0" ] && kill -TERM $(cat "$JOB/tasks")
    """,
    "scontrol": """
        if [ "$1" = show ]; then printf '127.0.0.1\\n127.0.0.1\\n'
        else echo "$*" > "$JOB/requeued"; fi
    """,
    "torchrun": f"""
        exec {sys.executable} -m torch.distributed.run "$@"
    """,
}


@contextmanager
def submitted(folder: Path, arguments: list[str]):
    """Start the manual's job script as SLURM would; its output goes to folder/output."""
    page = (ROOT / "docs" / "training.md").read_text()
    folder.mkdir()
    (folder / "job.sh").write_text(re.search(r"```sh\n(#!/bin/bash\n#SBATCH.*?)```", page, re.S)[1])
    for name, text in SLURM.items():
        (folder / name).write_text(f"#!/bin/bash{text}")
        (folder / name).chmod(0o755)
    for job in range(os.getpid(), os.getpid() + 100):  # one whose port is free
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", 20000 + job % 10000)):
                break
    variables = {
        "SLURM_JOB_ID": str(job),
        "SLURM_JOB_NODELIST": "node[1-2]",
        "SLURM_NNODES": "2",
        "SLURM_GPUS_ON_NODE": "1",
        "GLOO_SOCKET_IFNAME": "lo",
        "JOB": str(folder),
        "PATH": f"{folder}:{ENV['PATH']}",
    }
    with open(folder / "output", "w") as output:
        process = subprocess.Popen(
            ["bash", folder / "job.sh", *arguments],
            cwd=ROOT,
            env=ENV | variables,
            stdout=output,
            stderr=subprocess.STDOUT,
        )
    try:
        yield process
    finally:
        if process.poll() is None:
            forks.kill_all(process.pid)


@pytest.mark.parametrize("requeued", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_the_job_script_saves_before_the_time_limit_and_resumes(requeued, words, tmp_path):
    """The short form resumes without the script, which starts four processes."""
    command = words("lbm", SYSTEMS["lbm"].two, {"save_every": 10**6, "epochs": 10**6})
    logged = tmp_path / "run" / "metrics.jsonl"
    with submitted(tmp_path / "first", [*command, "max_steps=100000"]) as job:
        while not (logged.exists() and logged.read_text()):
            assert job.poll() is None, (tmp_path / "first" / "output").read_text()
            time.sleep(0.1)
        job.send_signal(signal.SIGUSR1)
        job.wait(300)
    output = (tmp_path / "first" / "output").read_text()
    assert "device: cpu; precision: float32; 2 processes over gloo" in output
    assert (tmp_path / "first" / "requeued").read_text().startswith("requeue ")
    step = int(re.search(r"stop signal: saved at step (\d+)", output)[1])

    command.append(f"max_steps={step + 1}")
    if requeued:
        with submitted(tmp_path / "second", command) as job:
            assert job.wait(300) == 0
        assert not (tmp_path / "second" / "requeued").exists()
    else:
        script(*command)
    assert f"resumed at step {step}" in (tmp_path / "run" / "log.txt").read_text()
    assert sorted(metrics(tmp_path / "run")) == list(range(1, step + 2))


# ------------------------------------------------------------------------------ stop signals


def test_saved_is_said_only_when_the_checkpoint_is_on_disk(words, tmp_path):
    faults = {"signal": {"step": 0, "numbers": [signal.SIGTERM]}, "slow_writes": 0.3}
    run = forks.start(*words("lbm", {"save_every": 99}), output=tmp_path / "output", faults=faults)
    run.wait_for("stop signal: saved at step 2")
    assert (tmp_path / "run" / "checkpoint" / "latest.pt").exists()
    assert "stop signal: writing the checkpoint of step 2" in run.end()


@pytest.mark.parametrize("name", NAMES)
def test_a_run_that_is_killed_in_a_validation_loses_no_step(name, words, tmp_path):
    command = words(name, SYSTEMS[name].validate, {"save_every": 99, "val.first": "false"})
    # The steps are announced from 0, so the first validation follows number 1
    endless = {"step": 1, "rank": 0, "phase": "validate|evaluate"}
    run = forks.start(*command, output=tmp_path / "output", faults={"hang": endless})
    limit = time.monotonic() + 120
    while not (tmp_path / "run" / "checkpoint" / "latest.pt").exists() and time.monotonic() < limit:
        assert run.running(0.05), run.output()
    run.kill()
    assert Checkpoints(tmp_path / "run" / "checkpoint").load()["step"] == 2


def test_checkpoints_before_validations_displace_no_others(tmp_path):
    steps = lambda: sorted(int(path.stem) for path in tmp_path.glob("????????.pt"))
    saved(tmp_path, 10, 20, keep_last=2)
    for step, interim, expected in [
        (23, True, [10, 20, 23]),
        (26, True, [10, 20, 26]),
        (30, False, [20, 30]),
    ]:
        checkpoints = Checkpoints(tmp_path, keep_last=2)  # as after a restart
        checkpoints.save_parts(step, parts(step), interim)
        checkpoints.finish()
        assert steps() == expected and holds(Checkpoints(tmp_path).load(), step)
    assert len(list(tmp_path.iterdir())) == 2 * 3 + 1


def test_the_search_for_a_loss_scale_is_no_fault_of_the_samples():
    """It does not count towards max_bad_steps, until the scale is down to 1."""
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
    lines = []
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGUSR1)}
    guard = StepGuard(model, 1, lines.append, scaler)
    for number, handler in handlers.items():
        signal.signal(number, handler)

    def overflow(step: int) -> None:
        loss = model(torch.ones(1)).sum()
        scaler.scale(loss * torch.inf).backward()
        scaler.unscale_(optimizer)
        guard.check(optimizer, loss, model.weight.grad.norm(), f"step {step}, samples 0..1")
        optimizer.step()
        scaler.update()
        guard.read_last()

    overflow(0)
    overflow(1)
    assert lines[1].startswith("fp16 gradients overflow at step 1: the loss scale is lowered to 2,")
    with pytest.raises(dist.Failure, match=r"step 2, samples 0\.\.1"):
        overflow(2)
    assert guard.skipped == 3


# ------------------------------------------------------------------------------ containers


@pytest.mark.timeout(120)
def test_batches_arrive_although_dev_shm_is_full(monkeypatch, capsys):
    def full(*_):
        raise RuntimeError("unable to allocate shared memory(shm): No space left on device (28)")

    for name in ("_share_fd_cpu_", "_share_filename_cpu_"):
        monkeypatch.setattr(torch.UntypedStorage, name, full)
    samples = data.Guarded(lambda key, attempt: {"x": np.full((2, 3), key, np.uint8)})
    batches = list(data.loader(samples, [[0, 1], [2, 3]], workers=1))
    assert [batch["x"][:, 0, 0].tolist() for batch in batches] == [[0, 1], [2, 3]]
    assert batches[0]["x"].dtype == torch.uint8 and batches[1]["position"].dtype == torch.int64
    assert capsys.readouterr().out.count("/dev/shm is full") == 1


def test_cached_weights_are_not_looked_for_under_other_names(tmp_path, monkeypatch):
    """Behind a firewall, the question for a name that is not in the cache takes minutes."""
    repo = tmp_path / "models--owner--name"
    file = repo / "snapshots" / ("a" * 40) / "model.pt"
    disk.write_bytes(file, b"weights")
    disk.write_bytes(repo / "refs" / "main", b"a" * 40)
    asked = []
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    download = huggingface_hub.hf_hub_download  # offline in the tests

    def noting(repo, name, **options):
        asked.append(name)
        return download(repo, name, **options)

    monkeypatch.setattr(huggingface_hub, "hf_hub_download", noting)
    assert hub.download("owner/name") == file and asked == ["model.pt"]


# ------------------------------------------------------------------------------ file systems


def refuse_fsync(monkeypatch, number: int, of_files: bool) -> None:
    def fsync(file):
        if of_files or stat.S_ISDIR(os.fstat(file).st_mode):
            raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, "fsync", fsync)


@pytest.mark.parametrize(("number", "of_files"), [(errno.EINVAL, False), (errno.ENOTSUP, True)])
def test_checkpoints_are_saved_without_fsync(number, of_files, tmp_path, monkeypatch, capsys):
    refuse_fsync(monkeypatch, number, of_files)
    saved(tmp_path, 1, 2)
    assert holds(Checkpoints(tmp_path).load(), 2)
    assert capsys.readouterr().out.count("does not support fsync") == 1


def test_a_failing_disk_is_an_error_and_leaves_no_half_checkpoint(tmp_path, monkeypatch):
    saved(tmp_path, 1)
    before = sorted(tmp_path.iterdir())
    refuse_fsync(monkeypatch, errno.EIO, of_files=False)
    with pytest.raises(dist.Failure, match="checkpoint 2 was NOT saved"):
        saved(tmp_path, 2)
    assert sorted(tmp_path.iterdir()) == before


def test_files_are_read_where_they_cannot_be_mapped(tmp_path, monkeypatch, capsys):
    saved(tmp_path, 1, 2)
    torch.save({"model": {"w": torch.ones(2)}, "step": 2}, tmp_path / "best.pt")
    metadata = {"config": '{"width": 3}'}
    safetensors.torch.save_file({"w": torch.ones(2)}, tmp_path / "w.safetensors", metadata)
    np.save(tmp_path / "a.npy", np.arange(3))
    (tmp_path / "lines.txt").write_text("one\ntwo\n")

    def refuse(*_, **__):
        raise OSError(errno.ENODEV, "No such device")

    def refuse_as_torch(name, *_, **__):
        raise RuntimeError(f"unable to mmap 1000 bytes from file <{name}>: No such device (19)")

    monkeypatch.setattr(mmap, "mmap", refuse)
    monkeypatch.setattr(torch.UntypedStorage, "from_file", refuse_as_torch)
    assert holds(Checkpoints(tmp_path).load(), 2)
    assert "step 2, the best so far" in describe(tmp_path / "best.pt")
    weights, about = read_weights(tmp_path / "w.safetensors")
    assert weights["w"].tolist() == [1, 1] and about == {"config": {"width": 3}}
    assert storage.load_array(tmp_path / "a.npy").tolist() == [0, 1, 2]
    lines = Lines(tmp_path / "lines.txt")
    assert lines[1] == "two" and list(lines) == ["one", "two"]
    output = capsys.readouterr().out
    assert output.count("cannot map files") == 1 and "damaged" not in output


def test_a_workspace_that_cannot_be_appended_to_is_named(words, tmp_path, monkeypatch):
    def without_append(path, mode="r", **options):
        if mode in ("a", "ab"):
            raise OSError(errno.ENOTSUP, "Operation not supported")
        return open(path, mode, **options)

    monkeypatch.setattr(log, "open", without_append, raising=False)
    last = script(*words("lbm"), code=2).splitlines()[-1]
    assert last.startswith(f"error: cannot append to {tmp_path}/run/log.txt ([Errno ")
    assert last.endswith("choose a workspace on another disk")
