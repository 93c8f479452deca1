"""What breaks in the night, for every trainer: real ranks under torchrun's agent, with a fault put
into a run on its way.

A run of 4 steps is made once per system without a fault; what comes back from a fault must equal it
in every bit. The regular suite shows each promise by the smallest of the trainers, and by others
where it depends on them; the long tests show everything by all. docs/troubleshooting.md has all.
"""

import json
import math
import os
import re
import shutil
import signal
import sys
import time

import forks
import pytest
import torch
from repetitions import long_only
from runs import ROOT, STARTED_FROM, checkpoint, difference, metrics, once
from systems import NAMES, SYSTEMS, tiny_data

from common import config
from common.checkpoint import Checkpoints

sys.path.insert(0, str(ROOT / "tests" / "stress"))
from kill import drill
from long import is_flat, long_run

STEPS = 4
# A log line covers several steps, so that its means survive a stop between them.
SHORT = {"max_steps": STEPS, "log_every": 3, "workers": 0}
LOGGED = (3, 4)
OWN = ("loss/", "train/", "metric/", "val/")


def each(*regular: str, names: tuple[str, ...] = NAMES):
    """Parametrise over the systems; those not named here are long tests."""
    others = [name for name in names if name not in regular]
    return pytest.mark.parametrize("name", [*regular, *long_only(*others)])


class Lab:
    """Runs of one system in one folder."""

    def __init__(self, name: str, folder, data):
        self.system, self.folder, self.data = SYSTEMS[name], folder, data

    def start(
        self,
        workspace,
        *overrides: dict,
        ranks: int = 2,
        restarts: int = 0,
        faults: dict | None = None,
        data=None,
    ) -> forks.Run:
        size = self.system.two if ranks == 2 else self.system.one
        words = self.system.words(
            data or self.data, self.folder / workspace, SHORT, size, *overrides
        )
        self.started = getattr(self, "started", 0) + 1
        output = self.folder / f"output_{self.started}"
        return forks.start(
            *words, ranks=ranks if ranks > 1 else 0, restarts=restarts, output=output, faults=faults
        )

    def run(
        self, workspace, *overrides, code: int | None = 0, timeout: float = 300, **options
    ) -> str:
        return self.start(workspace, *overrides, **options).end(code, timeout)

    def newest(self, workspace) -> int:
        """The step that a run in this workspace would go on from; every file of it is whole."""
        checkpoints = Checkpoints(self.folder / workspace / "checkpoint", say=lambda _: None)
        return (checkpoints.load() or {"step": 0})["step"]


@pytest.fixture
def lab(name, tmp_path, tmp_path_factory):
    """A folder for the runs of one test; their checkpoints do not stay behind."""
    yield Lab(name, tmp_path, tiny_data(tmp_path_factory, name))
    shutil.rmtree(tmp_path)


@pytest.fixture
def straight(name, lab, tmp_path_factory):
    """The run without a fault: two ranks, validation at steps 2 and 4, checkpoints at both; its
    samples in `samples`. Made once for all test processes.
    """

    def make(folder):
        faults = {"samples": str(folder / "samples")}
        Lab(name, folder, lab.data).run(".", lab.system.validate, faults=faults)

    return once(tmp_path_factory, f"straight_{name}", make)


def logged(folder) -> dict[int, dict]:
    """{step: values that do not depend on the clock}."""
    own = lambda row: {k: v for k, v in row.items() if k.startswith(OWN) and "fps" not in k}
    return {step: own(row) for step, row in metrics(folder).items()}


def samples(folder) -> set[tuple[str, str]]:
    """(position, digest of the sample) of all samples that a run has read."""
    return {tuple(json.loads(line)) for line in (folder / "samples").read_text().splitlines()}


def same_end(lab: Lab, workspace, straight) -> None:
    """Every part of the last checkpoint and every logged value, means over several steps too, are
    those of the run without a fault. So are the scores of a step at which a stop signal was obeyed:
    the next start validates there.
    """
    for part in lab.system.parts:
        mine, whole = (
            checkpoint(folder, STEPS, part) for folder in (lab.folder / workspace, straight)
        )
        assert difference(mine, whole) == []
    mine, whole = logged(lab.folder / workspace), logged(straight)
    assert all(len(whole[step]) >= 6 for step in LOGGED)
    assert mine == whole


@pytest.mark.expensive
@each("pi3")
def test_an_error_does_not_cost_the_checkpoint_that_is_being_written(name, lab):
    fault = {"step": 2, "file": str(lab.folder / "held")}
    output = lab.run("run", {"save_every": 2}, faults={"error_during_a_write": fault}, code=None)
    assert "out of memory" in output and (lab.folder / "held").exists()
    assert lab.newest("run") == 2


@pytest.mark.expensive
@each("pi3")
def test_stop_signals_and_resumes_leave_no_trace(name, lab, straight):
    """SIGUSR1 to rank 1 in the first batch; SIGTERM twice to rank 0 in the last validation; other
    numbers of workers.
    """
    signals = {"numbers": [signal.SIGUSR1], "step": 0, "phase": "data", "rank": 1}
    record = {"samples": str(lab.folder / "samples")}
    output = lab.run(
        "run", lab.system.validate, {"workers": 0}, faults={"signal": signals, **record}
    )
    assert "stop signal: saved at step 2" in output and lab.newest("run") == 2
    signals = {
        "numbers": [signal.SIGTERM, signal.SIGTERM],
        "step": 3,
        "phase": "validate|evaluate",
        "rank": 0,
    }
    output = lab.run(
        "run", lab.system.validate, {"workers": 3}, faults={"signal": signals, **record}
    )
    assert "resumed at step 2" in output
    same_end(lab, "run", straight)
    first, again = samples(straight), samples(lab.folder)
    assert len(first) == len({position for position, _ in first}) >= 2 * STEPS
    # Bit for bit the same, whoever read them
    assert {pair for pair in again if pair[0] in dict(first)} == first


@each(*NAMES)
def test_one_process_goes_on_where_it_was(name, lab):
    """Bit for bit. `make test` runs this for all five, whatever it costs."""
    short = {"max_steps": 2, "save_every": 1, "log_every": 2}
    lab.run("whole", short, ranks=1)
    shutil.copytree(lab.folder / "whole", lab.folder / "run")
    assert "resumed at step 1" in lab.run("run", short, {"checkpoint": 1}, ranks=1)
    for part in lab.system.parts:
        places = difference(*(checkpoint(lab.folder / run, 2, part) for run in ("run", "whole")))
        assert [place for place in places if not place.startswith(STARTED_FROM)] == []
    assert logged(lab.folder / "run") == logged(lab.folder / "whole")
    assert len(logged(lab.folder / "run")[2]) >= 6


@pytest.mark.expensive
@each("pi3")
@pytest.mark.parametrize("whom", ["launcher", "gone", *long_only("all")])
def test_stop_signal_to_the_launcher_or_all(name, lab, straight, whom):
    """As a scheduler sends it. The ranks save and end well; torchrun itself reports the signal when
    it was sent to it, but for SIGUSR1, which ends it alone. A second run in the workspace is
    refused meanwhile.
    """
    go = lab.folder / "go"
    often = {"timeout": 10}  # the ranks then look after the launcher every second
    pause = {"pause": {"step": 1, "file": str(go)}}
    run = lab.start("run", lab.system.validate, often, faults=pause)
    run.wait_for("PAUSED")
    output = lab.run("run", ranks=1, code=2)
    assert re.search(rf"is in use by another run \(host {os.uname().nodename} pid \d+\)", output)
    launcher, *others = forks.descendants(run.pid)  # the ranks and their loader workers
    for pid in others if whom == "all" else [launcher]:
        os.kill(pid, signal.SIGUSR1 if whom == "gone" else signal.SIGTERM)
    time.sleep(0.5)
    while whom == "gone" and run.output().count("torchrun has exited") < 2:
        assert any(map(forks.is_alive, others)), run.output()
        time.sleep(0.05)
    go.touch()
    while whom == "gone" and any(map(forks.is_alive, others)):
        time.sleep(0.1)
    output = run.end(0 if whom == "all" else None)
    assert "stop signal: saved at step 2" in output
    assert output.count("Traceback") == (whom == "launcher"), output[-3000:]
    assert lab.newest("run") == 2
    if whom == "all":
        assert "resumed at step 2" in lab.run("run", lab.system.validate)
        same_end(lab, "run", straight)


@pytest.mark.expensive
@each("pi3")
def test_a_rank_without_data_has_all_save_first(name, lab, straight):
    faults = {"unreadable": {"step": 0, "rank": 1}, "patience": 0}
    output = lab.run("run", {"save_every": 100}, faults=faults, code=None)
    assert "error: its disk is gone; the run is saved at step 3" in output, output[-3000:]
    assert "resumed at step 3" in lab.run("run", lab.system.validate)
    mine, whole = (checkpoint(folder, STEPS) for folder in (lab.folder / "run", straight))
    assert difference(mine, whole) == []


@pytest.mark.expensive
@each("pi3")
def test_a_validation_waits_for_its_data(name, lab, straight):
    data = shutil.copytree(lab.data, lab.folder / "data")
    missing = {"missing": {"step": 3, "path": str(data)}}
    run = lab.start("run", lab.system.validate, data=data, faults=missing)
    run.wait_for("has disappeared")
    os.rename(f"{data}.away", data)
    run.end()
    assert logged(lab.folder / "run") == logged(straight)


@pytest.mark.expensive
@each("pi3")
def test_bad_steps_are_skipped_on_all_ranks_together(name, lab, straight):
    """On rank 1 alone: the gradient overflows at update 2, the loss is not a number at update 3,
    and from update 5 on always.

    Both ranks skip; the loss scale halves once; neither weights nor averages nor the schedule move;
    three in a row end the run.
    """
    nan = {"rank": 1, "steps": [3], "until": 5}
    faults = {"scaler": {"_": 0}, "gradient": {"rank": 1, "factors": {"2": math.inf}}, "loss": nan}
    many = {"max_steps": 12, "max_bad_steps": 3, "log_every": 1}
    output = lab.run("run", many, faults=faults, code=None)
    assert "fp16 gradients overflow at step 2: loss scale lowered to 512 " in output
    assert "non-finite loss or gradient at step 2" not in output  # the samples are not at fault
    for step in (3, 5, 6, 7):
        assert re.search(
            rf"non-finite loss or gradient at step {step}\b.*(samples|sequences|positions)", output
        ), (step, output[-3000:])
    (line,) = re.findall(r"non-finite loss or gradient at step 3\b.*", output)
    assert "(rank 1)" in line and "(rank 0)" not in line  # whose samples they were
    assert "non-finite loss or gradient at step 4" not in output
    assert "3 steps in a row had a non-finite loss" in output
    before, after, last = (checkpoint(lab.folder / "run", step) for step in (2, 4, 6))
    moved = [
        place
        for place in difference(before["model"], after["model"])
        if "num_batches_tracked" not in place
    ]  # nothing reads it
    assert moved == [] != difference(after["model"], last["model"])
    if lab.system.ema:
        averages = [checkpoint(lab.folder / "run", step, "ema") for step in (2, 4, 6)]
        places = difference(averages[0], averages[1])
        moved = [place for place in places if "num_batches_tracked" not in place]
        assert moved == [] != difference(averages[1], averages[2])
    runs = [checkpoint(lab.folder / "run", step, "optimizer") for step in (2, 4, 6)]
    assert [run["scaler"]["scale"] for run in runs] == [1024, 512, 512]
    assert [run["skipped"] for run in runs] == [0, 2, 3]
    assert difference(runs[0]["optimizer"]["state"], runs[1]["optimizer"]["state"]) == []
    rows, whole = metrics(lab.folder / "run"), metrics(straight)
    # Update 4 is the third that counts
    assert [rows[5]["train/lr"], rows[5]["train/skipped"]] == [whole[3]["train/lr"], 2]
    assert lab.newest("run") == 6


@pytest.mark.expensive
@each("pi3")
def test_drifting_ranks_are_found_and_nothing_is_saved(name, lab):
    output = lab.run("run", faults={"drift": {"step": 2, "rank": 1}}, code=None)
    assert "the ranks' parameters differ" in output and lab.newest("run") == 2


@pytest.mark.expensive
@each("pi3")
def test_dead_rank_is_restarted_by_torchrun(name, lab, straight):
    death = {"numbers": [signal.SIGKILL], "step": 3, "rank": 1, "once": str(lab.folder / "died")}
    output = lab.run("run", lab.system.validate, restarts=1, faults={"signal": death})
    assert (lab.folder / "died").exists() and "resumed at step 2" in output
    same_end(lab, "run", straight)


@each()
def test_hanging_rank_ends_the_run_by_name(name, lab):
    start = time.monotonic()
    options = {"timeout": 10, "max_steps": 100}
    output = lab.run("run", options, faults={"hang": {"step": 2, "rank": 1}}, code=None)
    assert "TimeoutError: rank" in output and re.search(
        r"rank 1 \(host .*\) at step 2 in phase 'train step'", output
    ), output[-3000:]
    assert time.monotonic() - start < 120 and lab.newest("run") == 2


@pytest.mark.expensive
@each("pi3")
def test_a_briefly_full_disk_leaves_no_trace(name, lab, straight):
    """During a save, images and the first validation. The run's output goes to that disk, too."""
    data = shutil.copytree(lab.data, lab.folder / "data")  # nothing is cached about these
    full = {"full_disk": {"first": 1, "last": 3, "limit": 1}}
    lab.run("run", lab.system.validate, {"vis_every": 2, "workers": 1}, faults=full, data=data)
    run = lab.folder / "run"
    assert logged(run) == logged(straight)
    best = [torch.load(each / "checkpoint/best.pt", weights_only=True) for each in (run, straight)]
    assert difference(best[0]["model"], best[1]["model"]) == []


@pytest.mark.expensive
@each("pi3")
def test_full_disk_while_saving(name, lab):
    """A save that fails is told and made up for by the next; where the last one fails, the run's
    end is not a good one.
    """
    full = {"full_disk": {"first": 1, "last": 3, "again": 5}, "patience": 0}
    output = lab.run("run", {"max_steps": 6}, faults=full, code=None, ranks=1)
    assert output.count("checkpoint 2 was NOT saved") == 1 and "training continues" in output
    assert "checkpoint 6 was NOT saved" in output and lab.newest("run") == 4
    assert not list((lab.folder / "run" / "checkpoint").glob("*.tmp"))


@pytest.mark.expensive
@each("pi3")
@pytest.mark.parametrize("count", [1, *long_only(3, 7)])
def test_small_data_sets_give_all_ranks_the_same_steps(name, lab, count):
    data = lab.system.pruned(lab.data, lab.folder / "few", count)
    output = lab.run("run", {"save_every": 100, "log_every": 1}, data=data)
    assert sorted(metrics(lab.folder / "run")) == list(range(1, STEPS + 1))
    assert "bad sample" not in output


@pytest.mark.expensive
@each("pi3")
def test_world_size_may_change(name, lab, straight):
    """One rank goes on with what two have begun: the same samples in each step, and losses within
    rounding where no layer counts its batch.
    """
    shutil.copytree(straight, lab.folder / "run")
    record = {"samples": str(lab.folder / "samples")}
    lab.run("run", lab.system.validate, {"checkpoint": 2}, ranks=1, faults=record)
    first, again = dict(samples(straight)), dict(samples(lab.folder))
    assert again.items() <= first.items() and len(again) == len(first) // 2
    mine, whole = metrics(lab.folder / "run"), metrics(straight)
    for step in LOGGED:
        assert mine[step]["loss/loss"] == pytest.approx(
            whole[step]["loss/loss"], rel=lab.system.tolerance
        )


@each()
def test_killed_loader_worker(name, lab, straight):
    death = {"call": 2, "once": str(lab.folder / "died")}
    faults = {"worker_death": death}
    output = lab.run("run", lab.system.validate, {"workers": 1}, faults=faults, code=None)
    assert "a data worker was killed" in output and "lower `workers`" in output, output[-6000:]
    lab.run("run", lab.system.validate)
    same_end(lab, "run", straight)


@pytest.mark.expensive
@each("pi3")
def test_changed_config_is_told_honoured_or_refused(name, lab, straight):
    shutil.copytree(straight, lab.folder / "run")
    changed = lab.system.rate | {"max_steps": 3, "checkpoint": 2}
    output = lab.run("run", lab.system.validate, changed, ranks=1)
    ((key, rate),) = lab.system.rate.items()
    old = config.read(straight / "config.yaml")
    for part in key.split("."):
        old = old[int(part) if part.isdigit() else part]
    said = re.findall(r"config changed: .*", output)
    assert any(f"{old} -> {rate}" in line or f"'lr': {rate}" in line for line in said)
    assert "steps 2 to 3," in (lab.folder / "run/log.txt").read_text(encoding="utf-8")
    assert logged(lab.folder / "run")[2] == logged(straight)[2]
    ratio = logged(lab.folder / "run")[3]["train/lr"] / logged(straight)[3]["train/lr"]
    assert ratio == pytest.approx(rate / old, rel=1e-6)
    output = lab.run("run", lab.system.validate, lab.system.wider, code=None, ranks=1)
    assert re.search(r"error: .*(do not match|not trained now)", output), output[-3000:]


@pytest.mark.expensive
@each("pi3", names=tuple(name for name in NAMES if SYSTEMS[name].init))
def test_partial_weights_for_a_start_are_refused_by_name(name, lab, straight):
    state = torch.load(straight / "checkpoint" / f"{STEPS:08d}.pt", weights_only=True)
    lost = sorted(state["model"])[0]
    value = state["model"].pop(lost)
    torch.save(state, lab.folder / "partial.pt")
    output = lab.run("run", {lab.system.init: lab.folder / "partial.pt"}, code=None, ranks=1)
    assert lost in output and "missing" in output
    state["model"][lost] = value[..., None].expand(*value.shape, 2).clone()
    torch.save(state, lab.folder / "shape.pt")
    output = lab.run("other", {lab.system.init: lab.folder / "shape.pt"}, code=None, ranks=1)
    assert re.search(rf"{re.escape(lost)}|position embedding is for input_size", output)
    assert "Traceback" not in output


@pytest.mark.expensive
@each("pi3")
def test_broken_samples_are_replaced_counted_and_limited(name, lab):
    """Cut short, empty, missing, and of another size; then none that can be read."""
    data = lab.system.pruned(lab.data, lab.folder / "broken", 7)
    pictures = []
    for sample in sorted(data.glob(lab.system.samples)):
        pictures.append(
            next(
                p
                for p in sorted(data.glob(lab.system.images))
                if sample.name in p.parts or p.stem == sample.stem
            )
        )
    pictures[0].write_bytes(pictures[0].read_bytes()[:100])
    pictures[1].write_bytes(b"")
    pictures[2].unlink()
    output = lab.run("run", data=data, ranks=1, faults={"patience": 0})
    assert output.count("bad sample replaced") >= 2, output[-3000:]
    rows = metrics(lab.folder / "run")
    assert rows[STEPS]["train/bad_samples"] >= 1
    assert all(math.isfinite(row["loss/loss"]) for row in rows.values())
    for picture in data.glob(lab.system.images):
        picture.write_bytes(b"")
    output = lab.run("none", data=data, code=None, ranks=1, faults={"patience": 0})
    assert "attempts failed" in output


@pytest.mark.slow
@pytest.mark.very_slow
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("name", NAMES)
def test_memory_and_files_stay_flat_over_2000_steps(name, lab):
    figures = long_run(name, 2000, lab.folder, data=lab.data)
    assert is_flat(figures), json.dumps(figures)  # pytest would cut a dict short


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_killed_at_any_moment_the_run_comes_back_bit_for_bit(name):
    counts = drill(name, kills=10)
    assert counts["bit_exact"] == counts["kills"] == 10 > counts["before_the_first_checkpoint"], (
        counts
    )
    assert counts["most_steps_lost"] <= 2 * counts["save_every"], counts
