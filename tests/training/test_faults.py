"""The five trainers in real processes, with a fault put into a run: errors, missing data and
a full disk. What recovers must equal an uninterrupted run in every bit.
"""

import json
import math
import os
import shutil
import time

import pytest
import runs
from edits import each
from labs import FP16, STEPS, logged, shared
from labs import lab as lab
from labs import straight as straight
from long import is_flat, long_run
from repetitions import long_only, one_of
from runs import checkpoint, difference, metrics
from systems import NAMES

from common.weights import read_weights

pytestmark = pytest.mark.expensive


@shared
def test_an_error_does_not_cost_the_checkpoint_that_is_being_written(lab):
    fault = {"step": 2, "file": str(lab.folder / "held")}
    output = lab.run("run", {"save_every": 2}, ranks=2, error_during_a_write=fault, code=1)
    assert "out of memory" in output and (lab.folder / "held").exists()
    assert lab.newest("run") == 2


@pytest.mark.slow
@pytest.mark.very_slow
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("name", NAMES)
def test_memory_and_files_stay_flat_over_2000_steps(name, lab):
    figures = long_run(name, 2000, lab.folder, data=lab.data)
    assert is_flat(figures), json.dumps(figures)  # pytest would cut a dict short


# ------------------------------------------------------------------------------ data


@shared
def test_a_run_trains_although_dev_shm_holds_no_batch(lab, straight):
    options = {"workers": 1, "max_steps": 1, "timeout": 60}
    output = lab.run("run", lab.system.validate, options, no_shared_memory=True, **FP16)
    assert output.count("/dev/shm") == 1
    assert not difference(*(checkpoint(it, 1)["model"] for it in (lab.folder / "run", straight())))


@shared
def test_killed_loader_worker(lab, straight):
    options = lab.system.validate | {"workers": 1, "save_every": 0}
    output = lab.run("run", options, worker_death=STEPS * 2, code=2, **FP16)
    assert "`workers`" in output.splitlines()[-1] and 0 < lab.newest("run") < STEPS
    lab.run("run", options, **FP16)
    lab.assert_same_end("run", straight())


@shared
def test_a_rank_without_data_has_all_save_first(lab, straight):
    options = lab.system.validate | {"save_every": 0}
    gone = {"unreadable": {"step": 3, "rank": 1}, "patience": 0}
    output = lab.run("run", options, ranks=2, code=1, **gone, **FP16)
    assert "error: its disk is gone" in output and "saved at step 3" in output
    assert "resumed at step 3" in lab.run("run", options, ranks=2, **FP16)
    lab.assert_same_end("run", straight(2))


@shared
def test_a_validation_waits_for_its_data(lab, straight):
    data = shutil.copytree(lab.data, lab.folder / "data")
    missing = {"step": STEPS, "phase": "validation", "path": str(data)}
    run = lab.start("run", lab.system.validate, data=data, missing=missing, **FP16)
    while data.exists():
        assert run.running(0.02), run.output()
    time.sleep(1)
    os.rename(f"{data}.away", data)
    run.end()
    assert logged(lab.folder / "run") == logged(straight())


@shared
@pytest.mark.parametrize("count", [1, *long_only(3, 7)])
def test_small_data_sets_give_all_ranks_the_same_steps(lab, count):
    data = lab.system.pruned(lab.data, lab.folder / "few", count)
    output = lab.run("run", {"save_every": 0}, ranks=2, data=data)
    assert sorted(metrics(lab.folder / "run")) == list(range(1, STEPS + 1))
    assert "bad sample" not in output


@each("pi3", repeated=("mvdiff",))  # which also exports its weights at the end
def test_broken_samples_are_replaced_counted_and_limited(lab):
    """Cut short, empty and missing; then none that can be read."""
    data = lab.system.pruned(lab.data, lab.folder / "broken", 7)
    images = sorted(data.glob(lab.system.images))
    pictures = [
        next(it for it in images if sample.name in it.parts or it.stem == sample.stem)
        for sample in sorted(data.glob(lab.system.samples))
    ]
    pictures[0].write_bytes(pictures[0].read_bytes()[:100])
    pictures[1].write_bytes(b"")
    pictures[2].unlink()
    output = lab.run("run", data=data, patience=0)
    assert output.count("bad sample replaced") >= 2, output[-3000:]
    rows = metrics(lab.folder / "run")
    assert rows[STEPS]["train/bad_samples"] >= 1
    assert all(math.isfinite(row["loss/loss"]) for row in rows.values())
    for picture in data.glob(lab.system.images):
        picture.write_bytes(b"")
    assert "attempts failed" in lab.run("none", data=data, code=2, patience=0)


# ------------------------------------------------------------------------------ a full disk


@shared
def test_a_briefly_full_disk_does_not_change_the_training(lab, straight):
    """During a save, images and the first validation. The run's output goes to that disk, too."""
    data = shutil.copytree(lab.data, lab.folder / "data")  # nothing is cached about these
    full = {"first": 1, "last": 3, "limit": 1}
    options = {"vis_every": 2, "workers": 1}
    lab.run("run", lab.system.validate, options, data=data, full_disk=full, **FP16)
    run = lab.folder / "run"
    assert difference(*(checkpoint(it, STEPS)["model"] for it in (run, straight()))) == []
    assert logged(run)[STEPS] == logged(straight())[STEPS]
    assert read_weights(run)[1]["step"] in (2, STEPS)


@shared
def test_full_disk_while_saving(lab):
    """A save that fails is told, and the next makes up for it. Only the last one must succeed."""
    full = {"first": 1, "last": 3, "again": 5}
    output = lab.run("run", {"max_steps": 6, "save_every": 2}, full_disk=full, code=2)
    assert output.count("step 2 was NOT saved") == 1 and "step 6 was NOT saved" in output
    assert lab.newest("run") == 4 and "saved at step" not in output
    assert not list((lab.folder / "run" / "checkpoint").glob("*.tmp"))


@pytest.mark.parametrize("name", one_of(["stereo", "moge"], "moge"))
def test_images_that_cannot_be_written_end_no_training(lab):
    run = lab.folder / "run"
    run.mkdir()
    (run / "vis").touch()  # in the way of the folder
    output = runs.script(*lab.words("run", {"vis_every": 1, "num_vis_images": 1, "max_steps": 2}))
    assert str(run / "vis") in output and output.count("vis/step_") <= 1, output
    assert lab.newest("run") == 2
