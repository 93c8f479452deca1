"""job.sh requeues only after a new checkpoint, and only a finished job succeeds."""

import signal
import subprocess
import time
from pathlib import Path

import forks
import pytest
import trivial
from runs import ENV, ROOT

# Stand-ins for the decisions of the script; `make test-slurm` runs it under SLURM, with training.
# torchrun runs its last argument, and on SIGTERM the one before. It then ends as the real one does.
STAND_INS = {
    "srun": """
        while [[ $1 == --* ]]; do shift; done
        SLURM_NODEID=0 "$@" & first=$!
        SLURM_NODEID=1 "$@" && wait $first || { wait; exit 1; }
    """,
    "scancel": """
        echo "scancel $*" >> calls
        until [ -s node_0 -a -s node_1 ]; do sleep 0.05; done
        kill $(cat node_0 node_1) 2> /dev/null
    """,
    "scontrol": """
        if [ "$1" = show ]; then echo 127.0.0.1; else echo "scontrol $*" >> calls; fi
    """,
    "torchrun": """
        fault='Traceback (most recent call last):\\n  File "api.py"\\n%s\\n'
        signal="api.SignalException: Process $$ got signal: 15"
        trap 'eval "${@: -2:1}"; printf "$fault" "$signal" >&2; exit 1' TERM
        echo $PPID $$ > node_$SLURM_NODEID
        eval "${@: -1}"
        touch ready_$SLURM_NODEID
        while true; do sleep 0.05; done
    """,
}
SAVES = "echo saved at step 5 in run/checkpoint"
FAILS_TO_SAVE = "echo error: step 5 could not be saved in run/checkpoint"


def submit(folder: Path, stop: str, start: str, sent: int = 0, **variables: str):
    """Run job.sh as job 7, and send it a signal once it trains. Returns its exit code, its output
    and its calls of SLURM.
    """
    for name, text in STAND_INS.items():
        (folder / name).write_text(f"#!/bin/bash{text}")
        (folder / name).chmod(0o755)
    (folder / "calls").touch()
    env = ENV | {"SLURM_JOB_ID": "7", "PATH": f"{folder}:{ENV['PATH']}"} | variables
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    job = subprocess.Popen([ROOT / "job.sh", stop, start], cwd=folder, env=env, **pipes)
    (folder / "job").write_text(str(job.pid))
    try:
        while sent and len(list(folder.glob("ready_*"))) < 2 and job.poll() is None:
            time.sleep(0.05)
        if sent:
            job.send_signal(sent)
        output, _ = job.communicate(timeout=120)
    finally:
        if job.poll() is None:
            forks.kill_all(job.pid)
    return job.returncode, output, (folder / "calls").read_text().splitlines()


def test_a_job_that_has_saved_is_requeued_without_a_traceback(tmp_path):
    code, output, calls = submit(tmp_path, SAVES, "echo 100%a", signal.SIGUSR1)
    assert (code, calls) == (0, ["scancel --signal=TERM 7", "scontrol requeue 7"])
    assert "100%a" in output and "Traceback" not in output and "api.py" not in output


def test_a_task_of_an_array_gets_its_number_and_requeues_only_itself(tmp_path):
    array = {"SLURM_ARRAY_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": "2"}
    _, output, calls = submit(tmp_path, SAVES, "echo seed=%a run_%a", signal.SIGUSR1, **array)
    assert calls == ["scancel --signal=TERM 7_2", "scontrol requeue 7_2"]
    assert "seed=2 run_2" in output


@pytest.mark.parametrize("has_saved_earlier", [False, True])
def test_only_a_job_with_a_new_checkpoint_is_requeued(has_saved_earlier, tmp_path):
    (tmp_path / "train.json").write_text("[1]")
    options = {"data.root": tmp_path / "train.json", "workspace": tmp_path / "my run"}
    trivial.train(tmp_path, options)
    (tmp_path / "printed").write_text(trivial.train(tmp_path, options).output)  # it saves nothing
    save = "sleep 0.05; touch 'my run/checkpoint/latest.pt'" if has_saved_earlier else ""
    code, output, calls = submit(tmp_path, FAILS_TO_SAVE, f"cat printed; {save}", signal.SIGUSR1)
    assert ("scontrol requeue 7" in calls) == has_saved_earlier == (code == 0)
    assert ("job.sh: not requeued" in output) != has_saved_earlier


def test_a_job_that_is_cancelled_during_its_last_save_is_not_requeued(tmp_path):
    stop = f"kill $(cat job); sleep 0.5; {SAVES}"
    code, output, calls = submit(tmp_path, stop, "", signal.SIGUSR1)
    assert (code, calls) == (143, ["scancel --signal=TERM 7"]) and "saved at step 5" in output


def test_a_node_that_fails_stops_the_other_and_keeps_its_traceback(tmp_path):
    start = """[ $SLURM_NODEID = 0 ] || { printf "$fault" "KeyError: 'lr'" >&2; exit 1; }"""
    code, output, calls = submit(tmp_path, "", start)
    assert (code, calls) == (1, ["scancel --signal=TERM 7"])
    assert output.count("Traceback") == 1 and "KeyError: 'lr'" in output


@pytest.mark.parametrize(("start", "expected"), [("exit 0", 0), ("kill $PPID $$", 1)])
def test_only_a_finished_job_succeeds(start, expected, tmp_path):
    code, _, calls = submit(tmp_path, SAVES, start)
    assert (code, calls) == (expected, [])


def test_the_line_of_a_stopped_training_counts_as_a_save(tmp_path):
    (tmp_path / "train.json").write_text("[1]")
    options = {"data.root": tmp_path / "train.json", "workspace": tmp_path / "run"}
    stop = lambda step: step and signal.raise_signal(signal.SIGTERM)
    outcome = trivial.train(tmp_path, options, after_step=stop)
    assert outcome.exit_code == 143
    (tmp_path / "printed").write_text(outcome.output)
    code, _, calls = submit(tmp_path, "cat printed", "", signal.SIGUSR1)
    assert (code, calls[-1]) == (0, "scontrol requeue 7")


def test_a_job_whose_ranks_alone_were_stopped_fails_and_is_not_requeued(tmp_path):
    """They save and exit with 128 + the signal. To torchrun, that is a failure."""
    code, _, calls = submit(tmp_path, "", f"{SAVES}; exit 1")
    assert code == 1 and set(calls) == {"scancel --signal=TERM 7"}
