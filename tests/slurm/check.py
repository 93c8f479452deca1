"""`make test-slurm`: job.sh, unchanged, under a real SLURM of two nodes, with lbm on the CPU.

A job gets near its time limit when a test shortens that limit; SLURM itself then sends the warning.
"""

import os
import re
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import pytest
import runs
from runs import ROOT
from systems import SYSTEMS

pytestmark = pytest.mark.timeout(3600)
PATIENCE = 900  # seconds for anything to happen, on a busy machine
LBM = SYSTEMS["lbm"]
CONFIG = """
ClusterName=test
SlurmUser=root
SlurmctldHost=n1(127.0.0.1)
SlurmctldPidFile={home}/slurmctld.pid
SlurmdPidFile={home}/%n.pid
SlurmdSpoolDir={home}/%n
StateSaveLocation={home}/state
AuthInfo=socket={home}/munge.socket,cred_expire=30
MailProg=/bin/true
MessageTimeout=60
BatchStartTimeout=120
MinJobAge=3600
KillWait=120
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
GresTypes=gpu
NodeName=n1 NodeAddr=127.0.0.1 Port=6821 CPUs=128 Gres=gpu:4
NodeName=n2 NodeAddr=127.0.0.2 Port=6822 CPUs=128 Gres=gpu:4
PartitionName=usual Nodes=ALL Default=YES PriorityTier=1
PartitionName=urgent Nodes=ALL PriorityTier=2
"""


def call(*words) -> str:
    words = [str(word) for word in words]
    return subprocess.check_output(words, cwd=ROOT, text=True).strip()


def until(is_true: Callable[[], object], describe: Callable[[], str]) -> None:
    limit = time.monotonic() + PATIENCE
    while not is_true():
        assert time.monotonic() < limit, describe()
        time.sleep(1)


@pytest.fixture(scope="module", autouse=True)
def cluster(tmp_path_factory):
    assert os.environ.get("SLURM_TEST_IS_ISOLATED"), "run this by `make test-slurm`"
    home = tmp_path_factory.mktemp("slurm")
    for name in ("state", "n1", "n2"):
        (home / name).mkdir()
    for number in range(4):  # stand-ins for GPUs, which SLURM counts by their device files
        (home / f"gpu{number}").symlink_to(os.devnull)
    (home / "gres.conf").write_text(f"Name=gpu File={home}/gpu[0-3]\n")
    (home / "slurm.conf").write_text(CONFIG.format(home=home))
    os.environ["SLURM_CONF"] = str(home / "slurm.conf")
    os.environ["PATH"] = f"{ROOT}/.venv/bin:{os.environ['PATH']}"
    os.environ["PYTHONDONTWRITEBYTECODE"] = ""

    daemons = []

    def start(host: str, command: str) -> None:
        words = ["unshare", "--uts", "sh", "-c", f"hostname {host} && exec {command}"]
        with open(home / "daemons.log", "a") as log:
            daemons.append(subprocess.Popen(words, cwd=home, stdout=log, stderr=log))

    logs = (home / "daemons.log").read_text
    call("mungekey", "--create", "--keyfile", home / "munge.key")
    files = [f"--{kind}-file={home}/munge.{kind}" for kind in ("key", "pid", "seed")]
    start("n1", f"munged --foreground --force --socket={home}/munge.socket {' '.join(files)}")
    until((home / "munge.socket").exists, logs)
    start("n1", "slurmctld -D -c")
    for node in ("n1", "n2"):
        start(node, f"slurmd -D -N {node}")
    until(lambda: subprocess.getoutput("sinfo -h -N -p usual -o %t").split() == 2 * ["idle"], logs)
    yield
    for daemon in reversed(daemons):
        daemon.terminate()
        daemon.wait(PATIENCE)


@pytest.fixture(autouse=True)
def no_job_is_left(cluster):
    yield
    call("scancel", "--user=root")
    until(lambda: not call("squeue", "-h"), lambda: call("squeue"))


class Job:
    """A job, or a task of an array, such as 7_2."""

    def __init__(self, name: str, file: Path):
        self.name, self.file = name, file

    def output(self) -> str:
        return self.file.read_text() if self.file.exists() else ""

    def field(self, key: str) -> str:
        return re.search(rf"\b{key}=(\S+)", call("scontrol", "show", "job", self.name))[1]

    def has_ended(self) -> bool:
        return self.field("JobState") in ("COMPLETED", "FAILED", "CANCELLED", "TIMEOUT")

    def wait_for(self, text: str, times: int = 1) -> None:
        until(lambda: self.output().count(text) >= times or self.has_ended(), self.output)
        assert self.output().count(text) >= times, self.output()

    def near_its_limit(self) -> None:
        call("scontrol", "update", f"JobId={self.name}", "TimeLimit=10")

    def requeue_with_more_time(self) -> None:
        """Wait until job.sh requeues itself, and undo `near_its_limit` before it starts again."""
        until(lambda: self.field("Restarts") == "1" or self.has_ended(), self.output)
        assert not self.has_ended(), self.output()
        call("scontrol", "update", f"JobId={self.name}", "TimeLimit=600")

    def ends(self, state: str, restarts: int) -> str:
        until(self.has_ended, self.output)
        found = self.field("JobState"), int(self.field("Restarts"))
        assert found == (state, restarts), self.output()
        return self.output()


def submit(folder: Path, words: list, *options: str, script: Path = ROOT / "job.sh") -> Job:
    name = "%a.out" if any("--array" in option for option in options) else "out"
    usual = ["--parsable", "--gpus-per-node=1", f"--output={folder / name}"]
    return Job(call("sbatch", *usual, *options, script, *words), folder / name)


@pytest.fixture(scope="module")
def training(tmp_path_factory):
    """The words of a training of 6 steps, which waits for a signal after `held` steps."""
    # Not by the server of forks.py: its address is a process ID, and those repeat in here
    sizes = [f"--{key}={value}" for key, value in LBM.synth.items()]
    data = runs.generated(tmp_path_factory, "lbm", *sizes)

    def words(workspace: Path, held: int = 6) -> list:
        options = {"workers": 0, "save_every": 99, "vis_every": 0, "timeout": PATIENCE}
        return ["tests/slurm/held.py", held, *LBM.words(data, workspace, LBM.two, options)]

    return words


@pytest.fixture(scope="module")
def straight(cluster, training, tmp_path_factory) -> tuple[Job, Path]:
    """An uninterrupted job of lbm/train.py itself, and its workspace."""
    folder = tmp_path_factory.mktemp("straight")
    job = submit(folder, training(folder / "run")[2:])
    until(job.has_ended, job.output)
    return job, folder / "run"


def test_a_job_completes(straight):
    job, workspace = straight
    output = job.ends("COMPLETED", restarts=0)
    assert "2 processes over gloo" in output and "not all machines see" not in output
    assert sorted(runs.metrics(workspace)) == [1, 2, 3, 4, 5, 6]
    assert "hosts n1 n2\n" in (workspace / "log.txt").read_text()


def test_the_time_limit_leaves_the_same_losses(straight, training, tmp_path):
    """With an earlier `srun`, as to copy data, so that the training is not the job's first step."""
    script = tmp_path / "job.sh"
    script.write_text((ROOT / "job.sh").read_text().replace("\nsrun ", "\nsrun true\nsrun "))
    job = submit(tmp_path, training(tmp_path / "run", held=2), script=script)
    job.wait_for("HELD", times=2)
    job.near_its_limit()
    job.requeue_with_more_time()
    output = job.ends("COMPLETED", restarts=1)
    assert "saved at step 3" in output and "resumed at step 3" in output
    assert "Traceback" not in output and "srun: error" not in output
    runs.same_end(tmp_path / "run", straight[1], 6)


def test_the_last_task_of_an_array_requeues_only_itself(training, tmp_path):
    """Task 0 is cancelled, and task 1 is running, when task 2 nears its limit."""
    words = [*training(tmp_path / "run_%a", held=2), "seed=%a"]
    array = submit(tmp_path, words, "--array=0-2", "--nodes=1")
    cancelled, running, last = (Job(f"{array.name}_{i}", tmp_path / f"{i}.out") for i in range(3))
    cancelled.wait_for("HELD")
    call("scancel", cancelled.name)
    running.wait_for("HELD")
    last.wait_for("HELD")
    assert last.field("JobId") == array.name
    last.near_its_limit()
    last.requeue_with_more_time()
    assert "resumed at step 3" in last.ends("COMPLETED", restarts=1)
    assert "\nseed: 2\n" in (tmp_path / "run_2" / "config.yaml").read_text()
    cancelled.ends("CANCELLED", restarts=0)
    assert (running.field("JobState"), running.field("Restarts")) == ("RUNNING", "0")
    assert "saved at step" not in running.output()


def test_a_cancelled_job_saves_and_is_not_requeued(training, tmp_path):
    job = submit(tmp_path, training(tmp_path / "run", held=2))
    job.wait_for("HELD", times=2)
    call("scancel", job.name)
    assert "Traceback" not in job.ends("CANCELLED", restarts=0)
    assert runs.checkpoint(tmp_path / "run", 3)["step"] == 3


def test_a_preempted_job_saves_and_resumes(straight, training, tmp_path):
    job = submit(tmp_path, training(tmp_path / "run", held=2))
    job.wait_for("HELD", times=2)
    urgent = ["--partition=urgent", "--nodes=2", "--exclusive", f"--output={os.devnull}"]
    call("sbatch", *urgent, "--wrap=true")
    assert "resumed at step 3" in job.ends("COMPLETED", restarts=1)
    runs.same_end(tmp_path / "run", straight[1], 6)


def test_a_node_that_fails_early_ends_the_job(training, tmp_path):
    """The second node lacks a config file. The first one would wait for it for a day."""
    script = tmp_path / "with_local_config.py"
    script.write_text(
        "import os, runpy, sys\n"
        f"sys.argv = [*sys.argv[1:], '--config', '{tmp_path}/' + os.uname().nodename + '.yaml']\n"
        "runpy.run_path(sys.argv[0], run_name='__main__')\n"
    )
    (tmp_path / "n1.yaml").write_text("seed: 1\n")
    job = submit(tmp_path, [script, *training(tmp_path / "run")[2:], "timeout=86400"])
    job.wait_for(f"error: config file {tmp_path}/n2.yaml")
    assert "job.sh: node 0 was stopped" in job.ends("FAILED", restarts=0)


def test_a_job_that_saves_nothing_is_not_requeued(tmp_path):
    """As when its start takes longer than its time."""
    script = tmp_path / "slow_start.py"
    script.write_text("import time\nprint('STARTING')\ntime.sleep(10**5)\n")
    job = submit(tmp_path, [script], "--nodes=1")
    job.wait_for("STARTING")
    job.near_its_limit()
    assert "job.sh: not requeued" in job.ends("FAILED", restarts=0)
