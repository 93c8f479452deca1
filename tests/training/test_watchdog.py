"""A hang ends a run and is named; what only takes long does not. `faults.spend` lets time pass."""

import os
import re
import signal
import time

import forks
import pytest
import runs
from edits import each, only
from labs import lab as lab
from labs import shared

from common import watch
from common.stop import Stop

pytestmark = pytest.mark.expensive
ONE_STEP = {"max_steps": 1, "accumulation": 1}


@shared
def test_hanging_rank_ends_the_run_by_name(lab):
    output = lab.run("run", ranks=2, hang={"step": 2, "rank": 1}, code=1)
    assert re.search(r"error: rank 1 \(host .*\) at step 2 in phase 'training'", output)
    assert lab.newest("run") == 2


@each("pi3", repeated=("lbm",))
def test_a_hang_in_the_first_batch_ends_the_run(lab):
    run = lab.start("run", {"timeout": 1, "workers": 1}, hanging_reader=True)
    family = set()
    while run.running(0.2) and "error: " not in run.output():
        family |= set(forks.descendants(run.pid))
    try:
        assert re.search(r"error: .* at step 0 in phase 'data'", run.end(1))
    finally:
        for pid in filter(forks.is_alive, family):  # the worker that hangs
            os.kill(pid, signal.SIGKILL)


def test_a_hanging_run_ends_although_it_cannot_print():
    code = """
import sys, time
from common import watch
sys.stderr = open("/dev/full", "w")
with watch.watchdog(0.1):
    watch.at(0, "data")
    time.sleep(30)
print("still running", flush=True)
"""
    assert "still running" not in runs.run("-c", code, code=1)


def test_a_short_pause_is_not_looked_into(monkeypatch):
    """To read the frames of a thread that is in torch.compile can crash Python."""
    looks = []
    monkeypatch.setattr("sys._current_frames", lambda: looks.append(1) or {})
    with watch.watchdog(600):
        watch.at(0, "training")
        while watch.mark["idle"] < 2:
            time.sleep(0.05)
    assert not looks


@each("pi3")
def test_the_watchdog_waits_for_the_first_step(lab, monkeypatch):
    """Also after the data has been checked, and the initial weights have been validated. Until
    then, a run may download, index and compile.
    """
    idle = []

    def end(_):
        idle.append(watch.mark["idle"])
        raise SystemExit(3)

    monkeypatch.setattr(Stop, "__enter__", end)
    options = {"data.check": "true", "val.first": "true"}
    runs.script(*lab.words("run", lab.system.validate, options), code=3)
    assert idle == [None]


@only("pi3")
@pytest.mark.parametrize("phase", ["start", "validation"])
def test_a_rank_waits_for_a_slower_one(lab, phase):
    slow = {"step": 0, "phase": phase, "rank": 1}
    impatient = {"step": 0, "phase": phase, "rank": 0}
    lab.run("run", lab.system.validate, ONE_STEP, ranks=2, slow=slow, waiting=impatient)
    assert lab.newest("run") == 1


@only("pi3")
def test_compiling_does_not_count(lab):
    assert "COMPILED" in lab.run("run", ONE_STEP, slow_compiler=0)


@shared
def test_time_at_the_prompt_of_pdb_does_not_count(lab):
    assert "(Pdb)" in lab.run("run", ONE_STEP, debugger={"step": 0})
    assert lab.newest("run") == 1


@only("pi3")
def test_a_hang_after_the_prompt_counts(lab):
    output = lab.run("run", ONE_STEP, debugger={"step": 0, "then_hang": True}, code=1)
    assert "(Pdb)" in output and "no progress" in output


@pytest.mark.slow
@only("pi3")
def test_time_in_suspension_does_not_count(lab):
    """The second after it gives the watchdog its turn before the next step."""
    suspend = {"step": 0, "numbers": [signal.SIGSTOP], "pause": 1.5}
    run = lab.start("run", ONE_STEP, {"timeout": 20}, signal=suspend)
    run.wait_for("workspace: ")
    time.sleep(30)
    while run.running(0.1):
        os.kill(run.pid, signal.SIGCONT)
    run.end()
    assert lab.newest("run") == 1
