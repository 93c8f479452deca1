"""Faults that pass, as on a shared cluster: a full disk, missing data, a closed terminal."""

import resource
import shutil
import signal
import time
from pathlib import Path

import forks
import pytest
import runs
from boards import accumulated
from edits import same_state
from systems import SYSTEMS, tiny_data

from common import checkpoint

# ------------------------------------------------------------------------------ data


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
    assert "TMPDIR" in runs.run("-c", CLEANED, code=2, timeout=120).splitlines()[-1]


# ------------------------------------------------------------------------------ all together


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
        wait_for("was NOT saved")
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
    assert "saved at step" in (workspace / "log.txt").read_text()
    assert 21 < checkpoint.steps_in(workspace / "checkpoint")[-1] < steps

    runs.run(*words, ranks=4, timeout=600)
    runs.run(*lbm.words(root, straight, lbm.validate, options), ranks=4, timeout=600)
    same_state(workspace, straight, steps)
    best = [checkpoint.read(run / "checkpoint/best.pt") for run in (workspace, straight)]
    assert runs.difference(*best) == []
    events = accumulated(workspace / "tb")
    assert {point.step for point in events.Scalars("loss/loss")} >= set(range(11, steps + 1))
    assert events.Images("train/tracks")[-1].step == steps
