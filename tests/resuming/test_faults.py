"""What breaks in the night, for every trainer: real processes, with a fault put into a run.

What comes back from a fault must equal an uninterrupted run in every bit. The regular suite shows
each promise by the smallest of the trainers, and by others where it depends on them; the long tests
show everything by all. docs/troubleshooting.md lists the faults.
"""

import json
import math
import os
import re
import shutil
import signal
import time

import forks
import pytest
import runs
import torch
from edits import each, only
from kill import drill
from labs import FP16, STEPS, curve, logged, samples
from labs import lab as lab
from labs import straight as straight
from long import is_flat, long_run
from repetitions import long_only
from runs import checkpoint, difference, metrics
from systems import NAMES

from common import config
from common.weights import read_weights

expensive = pytest.mark.expensive
shared = each("pi3", repeated=())  # for what is the same code in all five

# ------------------------------------------------------------------------------ stop and resume


def stop_and_resume(lab, straight, ranks: int, number: int) -> None:
    """The last rank gets a signal in step 3: after an overflow and a validation, and within an
    epoch. The two launches have other numbers of workers.
    """
    faults = FP16 | {"samples": str(lab.folder / "samples"), "ranks": ranks}
    stop = {"step": 2, "numbers": [number], "rank": ranks - 1}
    code = 128 + number if ranks == 1 else 1  # torchrun has its own
    output = lab.run("run", lab.system.validate, {"workers": 1}, signal=stop, code=code, **faults)
    assert "saved at step 3" in output and lab.newest("run") == 3
    assert "resumed at step 3" in lab.run("run", lab.system.validate, **faults)
    lab.assert_same_end("run", straight(ranks))
    first, again = samples(straight(ranks)), samples(lab.folder)
    assert len(first) == len(dict(first)) >= 2 * STEPS
    assert {pair for pair in again if pair[0] in dict(first)} == first  # workers read ahead


@each(*NAMES)
def test_one_process_goes_on_where_it_was(lab, straight):
    """After submitit's signal. `make test` runs this for all five, whatever it costs."""
    stop_and_resume(lab, straight, 1, signal.SIGUSR2)


@expensive
@each("pi3")
def test_stop_signals_and_resumes_leave_no_trace(lab, straight):
    stop_and_resume(lab, straight, 2, signal.SIGUSR1)


@expensive
@shared
def test_three_ranks_go_on_where_they_were(lab, straight):
    """The first step of a launch sums their gradients in the same order as later ones."""
    stop_and_resume(lab, straight, 3, signal.SIGHUP)


@expensive
@shared
def test_a_signal_in_the_last_validation_still_fails_the_command(lab, straight):
    stop = {"step": STEPS, "phase": "validation", "numbers": 2 * [signal.SIGTERM]}
    output = lab.run("run", lab.system.validate, signal=stop, code=143, **FP16)
    assert f"saved at step {STEPS}" in output
    assert "Weights:" in lab.run("run", lab.system.validate, **FP16)
    lab.assert_same_end("run", straight())


@expensive
@only("pi3")
@pytest.mark.parametrize("whom", ["launcher", "gone", "all"])
def test_stop_signal_to_the_launcher_or_all(lab, whom):
    """As a scheduler sends it. SIGUSR1 ends torchrun alone, and the ranks notice that it is gone.
    A second run in the workspace is refused meanwhile.
    """
    go = lab.folder / "go"
    run = lab.start("run", {"workers": 1}, ranks=2, pause={"step": 1, "file": str(go)})
    run.wait_for("PAUSED")
    assert "in use by another run" in lab.run("run", code=2)
    launcher, *others = forks.descendants(run.pid)  # the ranks and their loader workers
    for pid in [launcher, *others] if whom == "all" else [launcher]:
        os.kill(pid, signal.SIGUSR1 if whom == "gone" else signal.SIGTERM)
    time.sleep(3 if whom == "gone" else 1)
    go.touch()
    limit = time.monotonic() + 120
    while any(map(forks.is_alive, others)):
        assert time.monotonic() < limit, run.output()
        time.sleep(0.1)
    output = run.end(None)
    assert "saved at step 2" in output and lab.newest("run") == 2
    assert output.count("Traceback") == (whom != "gone"), output[-3000:]  # torchrun's own


@expensive
@only("pi3")
def test_under_nohup_a_hang_up_stops_nothing(lab):
    hang_up = {"step": 0, "numbers": [signal.SIGHUP]}
    lab.run("run", {"max_steps": 2}, ignored=signal.SIGHUP, signal=hang_up)
    assert lab.newest("run") == 2


@expensive
@each("pi3")
def test_the_first_process_of_a_container_stops_and_resumes(lab):
    """The kernel spares it every signal without a handler, as if it ignored them. After a kill, the
    next container's process has the number that is in the lock file.
    """
    short = {"accumulation": 1, "save_every": 0, "max_steps": 2}
    stop = {"step": 0, "numbers": [signal.SIGTERM]}
    lab.run("run", short, ignored=signal.SIGTERM, signal=stop, code=143)
    lab.run("run", short, signal={"step": 1, "numbers": [signal.SIGKILL]}, code=-9)
    lock = lab.folder / "run/lock"
    lock.write_text(re.sub(r"pid \d+", f"pid {os.getpid()}", lock.read_text()))
    assert "resumed at step 1" in runs.script(*lab.words("run", short))


@expensive
@only("pi3")
def test_saved_is_said_only_when_the_checkpoint_is_on_disk(lab):
    stop = {"step": 0, "numbers": [signal.SIGTERM]}
    run = lab.start("run", {"save_every": 0}, signal=stop, slow_writes=0.3)
    run.wait_for("saved at step 1")
    assert lab.newest("run") == 1
    run.end(143)


@expensive
@shared
def test_world_size_may_change(lab, straight):
    """One rank goes on with what two have begun: the same samples in each step, and losses within
    rounding where no layer counts its batch.
    """
    shutil.copytree(straight(2), lab.folder / "run")
    options = lab.system.validate, lab.system.two, {"checkpoint": 2}
    lab.run("run", *options, samples=str(lab.folder / "samples"), **FP16)
    first, again = dict(samples(straight(2))), dict(samples(lab.folder))
    assert again.items() <= first.items() and len(again) == len(first) // 2
    mine, whole = (curve(run, "loss/loss") for run in (lab.folder / "run", straight(2)))
    assert mine == pytest.approx(whole, rel=lab.system.tolerance)


@expensive
@each("moge", repeated=("lbm",))
def test_another_batch_size_keeps_the_total_and_repeats_no_sample(name, lab, straight):
    """pi3's batch size counts images, and decides which sequences a batch holds."""
    run = shutil.copytree(straight(), lab.folder / "run")
    larger = {"batch_size": 4 if name == "pi3" else 2, "max_steps": STEPS + 1}
    lab.run("run", lab.system.validate, larger, samples=str(lab.folder / "samples"), **FP16)
    assert config.read(run / "config.yaml").accumulation == 1
    first, more = dict(samples(straight())), dict(samples(lab.folder))
    assert len(more) == len(first) // STEPS and not first.keys() & more.keys()


@expensive
@shared
def test_a_changed_rate_is_followed_and_a_changed_network_refused(lab, straight):
    run = shutil.copytree(straight(), lab.folder / "run")
    changed = lab.system.rate | {"max_steps": 3, "checkpoint": 2}
    ((key, rate),) = lab.system.rate.items()
    old = config.find(config.read(run / "config.yaml"), key)
    assert key in lab.run("run", lab.system.validate, changed, **FP16)
    assert logged(run)[2] == logged(straight())[2]
    ratio = curve(run, "train/lr")[3] / curve(straight(), "train/lr")[3]
    assert ratio == pytest.approx(rate / old, rel=1e-6)
    output = lab.run("run", lab.system.validate, lab.system.rate, lab.system.wider, code=2)
    assert "--model." in output.splitlines()[-1]


@expensive
@pytest.mark.parametrize("name", ["pi3", *long_only("lbm", "stereo", "moge")])
def test_partial_weights_for_a_start_are_refused_by_name(lab, straight):
    state = checkpoint(straight(), STEPS)
    lost = sorted(state["model"])[0]
    value = state["model"].pop(lost)
    torch.save(state, lab.folder / "partial.pt")
    output = lab.run("run", {"init": lab.folder / "partial.pt"}, code=2)
    assert lost in output and "missing" in output
    state["model"][lost] = value[..., None].expand(*value.shape, 2).clone()
    torch.save(state, lab.folder / "shape.pt")
    output = lab.run("other", {"init": lab.folder / "shape.pt"}, code=2)
    assert re.search(rf"{re.escape(lost)}|position embedding is for input_size", output)


# ------------------------------------------------------------------------------ deaths and hangs


@expensive
@shared
def test_an_error_does_not_cost_the_checkpoint_that_is_being_written(lab):
    fault = {"step": 2, "file": str(lab.folder / "held")}
    output = lab.run("run", {"save_every": 2}, ranks=2, error_during_a_write=fault, code=1)
    assert "out of memory" in output and (lab.folder / "held").exists()
    assert lab.newest("run") == 2


@expensive
@shared
def test_dead_rank_is_restarted_by_torchrun(lab, straight):
    death = {"numbers": [signal.SIGKILL], "step": 3, "rank": 1, "once": str(lab.folder / "died")}
    output = lab.run("run", lab.system.validate, ranks=2, restarts=1, signal=death, **FP16)
    assert re.search(r"rank +: 1|local_rank: 1", output) and re.search(
        "resumed at step [23]", output
    )
    lab.assert_same_end("run", straight(2))


@expensive
@shared
def test_a_run_that_is_killed_in_a_validation_loses_no_step(lab, straight):
    never = {"step": 2, "phase": "validation", "file": str(lab.folder / "never")}
    run = lab.start("run", lab.system.validate, {"save_every": 0}, pause=never, **FP16)
    limit = time.monotonic() + 120
    while not (lab.folder / "run/checkpoint/latest.pt").exists() and time.monotonic() < limit:
        assert run.running(0.05), run.output()
    run.kill()
    assert "resumed at step 2" in lab.run("run", lab.system.validate, {"save_every": 0}, **FP16)
    lab.assert_same_end("run", straight())


@expensive
@shared
def test_hanging_rank_ends_the_run_by_name(lab):
    output = lab.run("run", ranks=2, hang={"step": 2, "rank": 1}, code=1)
    assert re.search(r"error: rank 1 \(host .*\) at step 2 in phase 'training'", output)
    assert lab.newest("run") == 2


@expensive
@each("pi3")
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


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_killed_at_any_moment_the_run_comes_back_bit_for_bit(name):
    counts = drill(name, kills=10)
    assert counts["bit_exact"] == counts["kills"] == 10 > counts["before_the_first_checkpoint"], (
        json.dumps(counts)
    )
    assert counts["most_steps_lost"] <= 2 * counts["save_every"], counts


@pytest.mark.slow
@pytest.mark.very_slow
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("name", NAMES)
def test_memory_and_files_stay_flat_over_2000_steps(name, lab):
    figures = long_run(name, 2000, lab.folder, data=lab.data)
    assert is_flat(figures), json.dumps(figures)  # pytest would cut a dict short


# ------------------------------------------------------------------------------ data


@expensive
@each("pi3")
def test_a_run_trains_although_dev_shm_holds_no_batch(lab, straight):
    options = {"workers": 1, "max_steps": 1, "timeout": 60}
    output = lab.run("run", lab.system.validate, options, no_shared_memory=True, **FP16)
    assert output.count("/dev/shm") == 1
    assert (
        difference(*(checkpoint(run, 1)["model"] for run in (lab.folder / "run", straight()))) == []
    )


@expensive
@shared
def test_killed_loader_worker(lab, straight):
    options = lab.system.validate | {"workers": 1, "save_every": 0}
    output = lab.run("run", options, worker_death=STEPS * 2, code=2, **FP16)
    assert "`workers`" in output.splitlines()[-1] and 0 < lab.newest("run") < STEPS
    lab.run("run", options, **FP16)
    lab.assert_same_end("run", straight())


@expensive
@shared
def test_a_rank_without_data_has_all_save_first(lab, straight):
    options = lab.system.validate | {"save_every": 0}
    gone = {"unreadable": {"step": 3, "rank": 1}, "patience": 0}
    output = lab.run("run", options, ranks=2, code=1, **gone, **FP16)
    assert "error: its disk is gone" in output and "saved at step 3" in output
    assert "resumed at step 3" in lab.run("run", options, ranks=2, **FP16)
    lab.assert_same_end("run", straight(2))


@expensive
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


@expensive
@shared
@pytest.mark.parametrize("count", [1, *long_only(3, 7)])
def test_small_data_sets_give_all_ranks_the_same_steps(lab, count):
    data = lab.system.pruned(lab.data, lab.folder / "few", count)
    output = lab.run("run", {"save_every": 0}, ranks=2, data=data)
    assert sorted(metrics(lab.folder / "run")) == list(range(1, STEPS + 1))
    assert "bad sample" not in output


@expensive
@shared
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


@expensive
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


@expensive
@shared
def test_full_disk_while_saving(lab):
    """A save that fails is told, and the next makes up for it. Only the last one must succeed."""
    full = {"first": 1, "last": 3, "again": 5}
    output = lab.run("run", {"max_steps": 6, "save_every": 2}, full_disk=full, code=2)
    assert output.count("step 2 was NOT saved") == 1 and "step 6 was NOT saved" in output
    assert lab.newest("run") == 4 and "saved at step" not in output
    assert not list((lab.folder / "run" / "checkpoint").glob("*.tmp"))
