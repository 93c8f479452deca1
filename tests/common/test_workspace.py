"""A run's folder: nothing in it is lost, one run uses it at a time, and its saves outlast a slow,
full or failing disk. Shown with the trainer of tests/support/trivial.py.
"""

import errno
import json
import os
import shutil
import signal
import threading
import time
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import runs
import torch
import trivial
from failing_disk import Disk, Trial
from systems import SYSTEMS, tiny_data
from trivial_runs import files_in, refusal, steps_in, table, weight_in
from trivial_runs import home as home
from trivial_runs import train as train

from common import checkpoint, config, optim, overlap, resume, watch
from common.files import disk
from common.log import Logger
from common.run_data import Opened, RunData
from common.workspace import Workspace
from pi3 import train as pi3_train

# ------------------------------------------------------------------------------ nothing is lost


def test_starting_over_keeps_the_earlier_run_whole(train):
    train(init="a.pt")
    before = files_in(Path("run"))
    del before[Path("run/lock")]
    new = train(checkpoint="none", lr=0.1)
    kept = files_in(Path("run/earlier_1"))
    assert {Path("run", *path.parts[2:]): content for path, content in kept.items()} == before
    assert weight_in("run:8") == new.weights[8] != weight_in("run/earlier_1:8")


def test_going_back_keeps_the_later_steps_and_their_scores(train):
    first = train(lr=0.1, keep_last=0)
    before = files_in(Path("run"))
    best = weight_in("run")
    second = train(checkpoint=2, lr=0.01)
    assert second.first_weight == first.weights[2] and second.weights[8] == weight_in("run:8")
    assert steps_in("run/earlier_1") == [4, 6, 8] and weight_in("run/earlier_1") == best
    for name in ("progress.json", "metrics.jsonl", "config.yaml", "checkpoint/00000008.pt"):
        assert Path("run/earlier_1", name).read_bytes() == before[Path("run", name)]
    assert train(workspace="run/earlier_1", lr=0.1, epochs=3).first_weight == first.weights[8]


def test_going_back_twice_starts_from_that_step_both_times(train):
    first = train(max_steps=6)
    second = train(checkpoint=2, lr=1.5, keep_last=1)
    third = train(checkpoint=2, lr=0.01, epochs=3, keep_last=1)
    assert second.first_weight == third.first_weight == first.weights[2]
    earlier = [steps_in(path) for path in sorted(Path("run").glob("earlier_*"))]
    assert list(filter(None, earlier)) == [[4, 6], [8]] and steps_in("run") == [2, 12]
    assert config.read("run/config_until_2.yaml").lr == 0.3
    assert weight_in("run") == ({2: first.weights[2]} | third.weights)[table()["best"]]


@pytest.mark.parametrize(("start", "kept"), [(2, [2]), ("none", [])])
def test_the_pictures_of_replaced_steps_are_set_aside(train, start, kept):
    train(max_steps=4)
    for step in (2, 4):
        disk.write_bytes(Path(f"run/vis/step_{step:08d}/a.png"))
    train(checkpoint=start, lr=0.1)
    steps = lambda run: {int(it.name.removeprefix("step_")) for it in Path(run).glob("vis/step_*")}
    assert steps("run") == set(kept) and steps("run/earlier_1") == {2, 4} - set(kept)


@pytest.mark.parametrize("start", ["run", "run:4", "run/checkpoint/00000004.pt"])
def test_another_workspace_continues_with_the_optimizer_and_the_schedule(train, start):
    whole = train(workspace="whole")
    train(max_steps=4)
    before = files_in(Path("run"))
    outcome = train(checkpoint=start, workspace="next")
    assert outcome.weights == {step: whole.weights[step] for step in (5, 6, 7, 8)}
    assert files_in(Path("run")) == before and "WARNING" not in outcome.output


@pytest.mark.parametrize(
    "name",
    "config.yaml log.txt metrics.jsonl progress.json checkpoint/latest.pt".split()
    + ["vis/step_00000002/notes.txt"],
)
def test_a_first_run_keeps_the_files_of_the_user(train, name):
    content = Path("b.pt").read_bytes() if name.endswith(".pt") else b'{"step": 1}\n'
    disk.write_bytes(Path("run", name), content)
    assert "run/earlier_1" in train().output
    assert Path("run/earlier_1", name).read_bytes() == content
    assert not train().weights and not Path("run/earlier_2").exists()


def test_a_file_of_the_user_is_not_taken_for_the_lock(train):
    Path("run").mkdir()
    Path("run/lock").write_text("mine")
    assert "run/lock" in train().refusal
    assert files_in(Path("run")) == {Path("run/lock"): b"mine"}


def test_a_resumed_run_keeps_the_files_of_the_user(train):
    train(max_steps=2)
    texts = {"config.yaml": "# my notes\nlr: 0.3\n", "metrics.jsonl": '{"accuracy": 1}\n'}
    for name, text in texts.items():
        Path("run", name).write_text(text)
    assert train(config="run/config.yaml").first_step == 2
    for name, text in texts.items():
        assert any(text in path.read_text() for path in Path("run").rglob(name))


def test_other_files_stay_where_they_are(train):
    names = ["notes.txt", "checkpoint/mine.pt", "vis/mine.png"]
    names += [
        f"{it}/optimizer.bin" for it in ("checkpoint", "checkpoint-500", "ckpts/checkpoint_7")
    ]
    for name in names:
        disk.write_bytes(Path("run", name), b"mine")
    for options in ({}, {"checkpoint": 4}, {"checkpoint": "none"}):
        assert train(**options).weights
    assert [Path("run", name).read_text() for name in names] == ["mine"] * 6


@pytest.mark.parametrize("checkpoint", ["latest", "none"])
def test_a_run_of_the_official_moge_trainer_is_refused_and_kept(train, checkpoint):
    """Its files have the names of ours."""
    train(max_steps=2)
    optimizer = runs.checkpoint(Path("run"), 2, "optimizer")["optimizers"][0]
    shutil.rmtree("run/checkpoint")
    Path("run/checkpoint").mkdir()
    shutil.copy("a.pt", "run/checkpoint/00000005.pt")
    torch.save({"step": 5, "optimizer": optimizer}, "run/checkpoint/00000005_optimizer.pt")
    torch.save({"step": 5}, "run/checkpoint/latest.pt")
    assert "--init" in refusal(train, checkpoint=checkpoint)


def test_a_run_may_start_from_the_best_weights_of_its_own_workspace(train):
    """They are moved at its start, and it is killed before its first regular checkpoint."""
    train()
    best = weight_in("run")
    options = {"checkpoint": "none", "init": "run/checkpoint/best.pt", "val__root": None}
    train(**options, kill_after=1)
    again = train(**options)
    assert again.first_weight == best and list(again.weights) == list(range(1, 9))


@pytest.mark.parametrize("checkpoint", ["latest", "none"])
@pytest.mark.parametrize("is_used", [False, True])
def test_starts_that_fail_before_the_first_step_bind_nothing(train, is_used, checkpoint):
    if is_used:
        train()
    train(checkpoint="none", init="a.pt", batch_size=4, kill_after=0)
    assert train(checkpoint=checkpoint, init="a.pt", batch_size=2, kill_after=0).stride == 2
    outcome = train(checkpoint=checkpoint, init="b.pt")
    assert (outcome.first_weight, outcome.stride, len(outcome.weights)) == (-2, 1, 8)


def test_a_url_is_no_workspace(train):
    before = set(Path().rglob("*"))
    assert "file://" in train(workspace="file://run").failure
    assert set(Path().rglob("*")) == before


# ------------------------------------------------------------------------------ the lock


def in_child(work) -> tuple[int, int]:
    """Start work(pipe) in a forked process; return (pid, the pipe's other end)."""
    reader, writer = os.pipe()
    child = os.fork()
    if not child:
        try:
            work(writer)
        finally:
            os._exit(1)
    os.close(writer)
    return child, reader


def test_a_second_run_is_refused_until_the_first_is_dead(train):
    def hold(writer):
        with disk.locking_run(Path("run")):
            # A data worker outlives its trainer for a while: it must not hold the lock
            if worker := os.fork():
                os.write(writer, str(worker).encode())
            time.sleep(60)

    train(max_steps=2)
    first, says = in_child(hold)
    worker = int(os.read(says, 100))
    try:
        message = refusal(train)
    finally:
        os.kill(first, signal.SIGKILL)
        os.waitpid(first, 0)
    try:
        assert train().first_step == 2
    finally:
        os.kill(worker, signal.SIGKILL)
    assert f"host {os.uname().nodename} pid {first}" in message
    assert Path("run/lock").read_text() == f"host {os.uname().nodename} pid {os.getpid()}"


def test_a_run_holds_the_lock_from_before_it_reads_the_workspace(train, monkeypatch):
    train(max_steps=2)
    find_start = resume.find_start
    others = []

    def find_beside_another_process(*arguments):
        def attempt(writer):
            monkeypatch.setattr(resume, "find_start", find_start)
            os.write(writer, train().refusal.encode())

        child, says = in_child(attempt)
        others.append(os.read(says, 1000).decode())
        os.waitpid(child, 0)
        return find_start(*arguments)

    monkeypatch.setattr(resume, "find_start", find_beside_another_process)
    assert train().first_step == 2 and f"pid {os.getpid()}" in others[0]


# ------------------------------------------------------------------------------ saving

FULL = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def fail_at(monkeypatch, *steps: int) -> None:
    """The disk is full when the weights of these steps are written, after their other files."""
    write = checkpoint.write

    def failing(path, content):
        if path.stem.isdigit() and int(path.stem) in steps:
            raise FULL
        write(path, content)

    monkeypatch.setattr(checkpoint, "write", failing)


def test_training_goes_on_after_a_failed_save(train, monkeypatch):
    fail_at(monkeypatch, 4, 6)
    kept = []
    outcome = train(keep_last=1, after_step=lambda step: kept.append(steps_in("run")))
    assert outcome.output.count("NOT saved") == 2 and not outcome.failure
    assert kept[7] == [2] and steps_in("run") == [8]
    assert not list(Path("run/checkpoint").glob("0000000[46]*"))


def test_a_failed_last_save_is_an_error(train, monkeypatch):
    fail_at(monkeypatch, 8)
    monkeypatch.setattr(watch, "retries", lambda seconds: iter(range(2)))
    outcome = train(keep_last=1)
    assert "step 8" in outcome.failure and "saved at step" not in outcome.output
    assert steps_in("run") == [6]


@pytest.mark.parametrize(("seconds", "kept"), [(10, [2, 3]), (np.inf, [2])])
def test_the_last_save_outlasts_an_outage_but_not_torchruns_patience(
    train, seconds, kept, monkeypatch
):
    """torchrun kills a stopped run after 30 seconds."""
    clock = mock.Mock(now=0.0, monotonic=lambda: clock.now)
    clock.sleep = lambda pause: setattr(clock, "now", clock.now + pause)
    save = checkpoint.save

    def failing(folder, state):
        if state["step"] == 3 and clock.now < seconds:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        save(folder, state)

    monkeypatch.setattr(watch, "time", clock)
    monkeypatch.setattr(checkpoint, "save", failing)
    outcome = train(max_steps=3)
    assert steps_in("run") == kept and bool(outcome.failure) == (3 not in kept)
    assert 10 <= clock.now < 30


def test_a_checkpoint_that_cannot_be_removed_ends_no_run(train, monkeypatch):
    monkeypatch.setattr(checkpoint, "prune", mock.Mock(side_effect=PermissionError("read-only")))
    outcome = train(keep_last=1)
    assert not outcome.failure and "read-only" in outcome.output and "NOT" not in outcome.output
    assert steps_in("run") == [2, 4, 6, 8]


@pytest.mark.parametrize("first_step", [0, 3])
def test_a_state_that_would_not_load_again_is_never_saved(train, first_step, monkeypatch):
    """If it is so from the start, the run is refused before it trains."""

    def spoil(step):
        if step == first_step:
            monkeypatch.setattr(optim, "state_dicts", lambda *_: np.zeros(2))

    spoil(0)
    outcome = train(after_step=spoil)
    assert "'optimizers'" in outcome.refusal
    assert (len(outcome.weights), steps_in("run")) == ((4, [2]) if first_step else (0, []))


def test_null_intervals_mean_each_epoch(train):
    train(save_every="null", validate_every="null", keep_last=0)
    assert steps_in("run") == [4, 8] and list(table()["scores"]) == ["4", "8"]


@pytest.fixture
def slow_disk(monkeypatch):
    """A save begins when this event is set, and takes a moment."""
    may_write = threading.Event()
    save = checkpoint.save

    def slowly(folder, state):
        assert may_write.wait(60)
        threading.Event().wait(0.1)
        save(folder, state)

    monkeypatch.setattr(checkpoint, "save", slowly)
    return may_write


@pytest.mark.parametrize("end", ["error", "signal"])
def test_a_background_save_has_its_own_step_and_ends_before_the_run(train, slow_disk, end):
    options = {"val__root": None, "save_every": 3}
    slow_disk.set()
    whole = train(**options, workspace="whole")
    slow_disk.clear()

    def after_step(step):
        if step == 5:  # two steps have changed the weight and its momentum meanwhile
            assert steps_in("run") == []
            slow_disk.set()
            if end == "error":
                raise ValueError("a bug")
            signal.raise_signal(signal.SIGTERM)

    outcome = train(**options, after_step=after_step)
    assert outcome.refusal == "a bug" or outcome.exit_code == 128 + signal.SIGTERM
    assert steps_in("run") == ([3] if end == "error" else [3, 5])
    assert weight_in("run:3") == whole.weights[3]
    assert train(**options, checkpoint=3).weights[8] == whole.weights[8]


def test_saved_is_printed_only_when_the_file_is_on_disk(train, slow_disk, monkeypatch):
    on_disk = []
    look = lambda line, _: "saved at step 2" in line and on_disk.append(steps_in("run"))
    monkeypatch.setattr("common.log._print", look)
    slow_disk.set()
    train(max_steps=2, val__root=None)
    assert on_disk == [[2]]


def test_a_loaded_run_does_not_depend_on_its_files(train):
    """They are mapped, and `cp` overwrites a file in place."""

    def overwrite(step):
        for path in Path("run/checkpoint").glob("00000002*.pt") if step == 2 else ():
            with open(path, "r+b") as file:
                file.write(bytes(path.stat().st_size))

    whole = train(workspace="whole")
    train(max_steps=2)
    assert train(after_step=overwrite).weights[8] == whole.weights[8]


# ------------------------------------------------------------------------------ trained_on.json


@pytest.fixture
def images(monkeypatch):
    """Gives each run the training images with the IDs `ids`. Reading one waits for `may_read`."""
    images = SimpleNamespace(ids=[(1, 1)], may_read=threading.Event())
    images.may_read.set()
    open_sets = trivial.open_sets

    def with_images(*arguments):
        sets = open_sets(*arguments)
        files = overlap.SampleFiles(1, [(str(it), it) for it in images.ids].copy)
        sets.opened.append(Opened("data.root", None, list, list, files=files))
        return sets

    def id_of(image):
        assert images.may_read.wait(20)
        return image

    monkeypatch.setattr(trivial, "open_sets", with_images)
    monkeypatch.setattr(overlap, "id_of", id_of)
    return images


def listed(run: str) -> frozenset:
    return overlap.read_trained(run, print).images


def after_saves(work):
    """An `after_step` that calls work(step) from step 4 on, when step 2 is on the disk."""
    return lambda step: step >= 4 and work(step)


@pytest.mark.parametrize("end", ["finished", "signal", "error"])
def test_saves_do_not_wait_for_the_list_but_the_end_does(train, images, monkeypatch, end):
    images.may_read.clear()
    seen = []

    def at_step(step):
        seen.append((2 in steps_in("run"), listed("run")))
        if end == "signal":
            os.kill(os.getpid(), signal.SIGTERM)
        if end == "error":
            raise OSError("the data is gone")

    def read_once_awaited(workspace):
        images.may_read.set()
        wait_for_list(workspace)
        seen.append(listed("run"))

    wait_for_list = Workspace._wait_for_list
    monkeypatch.setattr(Workspace, "_wait_for_list", read_once_awaited)
    outcome = train(after_step=after_saves(at_step))
    assert (bool(outcome.exit_code), bool(outcome.failure)) == (end == "signal", end == "error")
    assert seen[0] == (True, set()) and seen[-1] == {(1, 1)}


@pytest.mark.parametrize("start", [{"init": "first"}, {"checkpoint": "first:2"}])
def test_no_checkpoint_is_saved_before_the_earlier_runs_list(train, images, start):
    """After a kill, a resume reads only the run's own list."""
    train(workspace="first", keep_last=0)
    images.ids = [(2, 2)]
    images.may_read.clear()
    seen = []

    def at_step(step):
        seen.append(listed("run"))
        images.may_read.set()

    train(after_step=after_saves(at_step), **start)
    assert seen[0] == {(1, 1)}
    assert listed("run") == {(1, 1), (2, 2)} and listed("first") == {(1, 1)}


def test_an_unfinished_list_is_named_and_completed(train, images, monkeypatch):
    with monkeypatch.context() as killed:
        killed.setattr(RunData, "track_training", lambda *_: str)
        killed.setattr(RunData, "_training_images", [("a", (1, 1))])
        train()
    lines = []
    assert not overlap.read_trained("run", lines.append).images and len(lines) == 1
    assert "has not finished" in refusal(train, workspace="child", init="run")
    train()  # which has no step left
    assert overlap.read_trained("run", pytest.fail).images == {(1, 1)}


@pytest.mark.parametrize("init", [None, "run"])
def test_a_new_run_in_the_same_workspace_keeps_the_earlier_list(train, images, init):
    train()
    images.ids = [(2, 2)]
    train(checkpoint="none", init=init, lr=0.1)
    assert listed("run/earlier_1") == {(1, 1)}
    assert listed("run") == ({(1, 1), (2, 2)} if init else {(2, 2)})


def test_only_a_further_image_counts_as_progress_of_the_list(home, monkeypatch):
    """The watchdog must end a run whose disk hangs, but not one whose disk is slow."""
    workspace = Workspace(trivial.parse(["workspace=run"], home), Logger("run"))
    counts = [1, 2, 2, 2, 3]
    sets = SimpleNamespace(write_known=str, count_read=partial(counts.pop, 0))
    workspace._start_list(sets, str)
    monkeypatch.setattr("common.workspace.wait", lambda *_, **__: SimpleNamespace(not_done=counts))
    monkeypatch.setattr(watch, "progress", progress := mock.Mock())
    workspace._wait_for_list()
    workspace._lister.shutdown()
    assert progress.call_count == 3


# ------------------------------------------------------------------------------ network disks


@pytest.mark.parametrize("stale", [".", "run"])
def test_a_name_that_nfs_remembers_as_missing_is_found(stale, train, monkeypatch):
    """It forgets that a name was missing when the folder with that name is opened."""
    train(max_steps=2)
    scandir, steps_in = os.scandir, checkpoint.steps_in
    opened = set()
    looks = []

    def open_folder(path="."):
        if isinstance(path, str | Path):
            opened.add(os.path.abspath(path))
        return scandir(path)

    def visible_steps(folder: Path) -> list[int]:
        looks.append(os.path.abspath(stale) in opened)
        return steps_in(folder) if looks[-1] else []

    monkeypatch.setattr(os, "scandir", open_folder)
    monkeypatch.setattr(checkpoint, "steps_in", visible_steps)
    outcome = train(max_steps=3)
    assert looks[0] and outcome.refusal == "" and list(outcome.weights) == [3]


def test_the_folder_above_a_workspace_need_not_be_listable(train, monkeypatch):
    scandir = os.scandir

    def open_folder(path="."):
        if isinstance(path, str | Path) and os.path.abspath(path) == os.path.abspath("users"):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))
        return scandir(path)

    Path("users").mkdir()
    monkeypatch.setattr(os, "scandir", open_folder)
    for step in (1, 2):
        assert list(train(workspace="users/run", max_steps=step).weights) == [step]


KEPT = 2  # checkpoints
LOGGED = ("weight", "loss/", "val/", "reference/")


def weights_in(path: Path) -> tuple[int, int]:
    """The step of a file, and a hash of its tensors."""
    content = torch.load(path, weights_only=True)
    return content["step"], hash(tuple(it.numpy().tobytes() for it in content["model"].values()))


def state_of(workspace: Path) -> dict:
    """The logged values, the scores, the checkpoints and the folders that were set aside."""
    state = {"set aside": sorted(it.name for it in workspace.glob("earlier_*"))}
    for step, row in runs.metrics(workspace).items():
        state |= {f"{key} at step {step}": row[key] for key in row if key.startswith(LOGGED)}
    progress = json.loads((workspace / "progress.json").read_text())
    state |= {f"progress.json's {key}": progress[key] for key in ("best", "verdict", "waited")}
    state |= {f"the scores of step {step}": row for step, row in progress["scores"].items()}
    folder = workspace / "checkpoint"
    steps = sorted(it.stem for it in folder.glob("*.pt") if it.stem.isdigit())
    for path in folder.glob("*.pt"):
        if path.name[:8] in steps[:-KEPT]:  # the next save removes it
            continue
        has_weights = path.stem.isdigit() or path.stem in ("best", "start")
        state[path.name] = weights_in(path) if has_weights else "present"
    return state


def interrupted(home: Path, part: str = "", kill_after: int | None = None, **more) -> Trial:
    """A fine-tuning of one number, killed after step 7 of 8. Only best.pt still holds step 2.

    part: the folder in the workspace that fails. kill_after: the steps that later commands make.
    """
    (home / "train.json").write_text(json.dumps([1.0] * 8))
    (home / "val.json").write_text(json.dumps([0.6]))
    torch.save({"model": {"weight": torch.zeros(1, 1)}}, home / "init.pt")
    workspace = home / "run"
    options = {"data.root": home / "train.json", "val.root": home / "val.json", "keep_last": KEPT}
    options |= {"init": home / "init.pt", "val.keep": home, "workspace": workspace} | more

    def command() -> None:
        outcome = trivial.train(home, options, kill_after=kill_after)
        assert not outcome.refusal and not outcome.failure

    trivial.train(home, options, kill_after=7)
    trial = Trial(workspace / part, [workspace], command, partial(state_of, workspace))
    assert trial.expected["best.pt"][0] == 2 and not (workspace / "checkpoint/00000002.pt").exists()
    assert "start.pt" in trial.expected and trial.expected["set aside"] == []
    return trial


@pytest.mark.expensive
def test_loading_the_checkpoints_and_the_best_weights(tmp_path):
    interrupted(tmp_path, "checkpoint", kill_after=0).fail_each_operation()


@pytest.mark.slow
def test_resuming_to_the_end(tmp_path):
    interrupted(tmp_path).fail_each_operation()


@pytest.mark.slow
def test_a_run_that_has_stopped_early_stays_finished(tmp_path):
    trial = interrupted(tmp_path, patience=2)
    assert "weight at step 7" not in trial.expected
    trial.fail_each_operation()


@pytest.mark.expensive
def test_a_long_outage_of_one_file_loses_no_score_or_weights(tmp_path):
    names = ["checkpoint/latest.pt", "checkpoint/best.pt", "checkpoint/start.pt"]
    names += ["progress.json", "metrics.jsonl", "config.yaml"]
    interrupted(tmp_path).fail_throughout(*(tmp_path / "run" / name for name in names))


def test_a_long_outage_of_the_last_checkpoint_only_repeats_steps(tmp_path):
    """It cannot be told from a bad sector, so the run may go back, and set that step aside."""
    trial = interrupted(tmp_path)
    disk = Disk(trial.home, outage=trial.home / "checkpoint/00000006_optimizer.pt")
    trial.disturb(disk)
    assert disk.fault and trial.run(trial.command) == ""
    assert trial.result() | {"set aside": []} == trial.expected


@pytest.mark.slow
def test_resuming_a_real_training(tmp_path, tmp_path_factory):
    system = SYSTEMS["pi3"]
    workspace = tmp_path / "run"
    options = system.validate | {"workers": 0, "vis_every": 0, "val.first": "true", "val.drawn": 0}
    options |= {"save_every": 1, "validate_every": 1, "keep_last": KEPT}
    words = partial(system.words, tiny_data(tmp_path_factory, "pi3"), workspace, options)

    def train(steps: int) -> None:
        assert runs.call(pi3_train.main, *words({"max_steps": steps})[1:]) == 0

    train(2)
    trial = Trial(workspace, [workspace], partial(train, 3), partial(state_of, workspace))
    assert {"best.pt", "start.pt", "00000003.pt"} <= trial.expected.keys()
    trial.fail_each_operation()


def test_what_train_py_no_longer_saves_is_kept(train):
    """As when the user has put an edit aside, whose state would go with the old checkpoints."""
    train(max_steps=2)
    rest = Path("run/checkpoint/00000002_optimizer.pt")
    checkpoint.write(rest, checkpoint.read(rest) | {"critic": torch.ones(3)})
    assert "critic" in train(max_steps=4, keep_last=1, save_every=1).output
    train(keep_last=1, save_every=1)
    assert steps_in("run") == [8] and not Path("run/earlier_2").exists()
    assert checkpoint.load(Path("run/earlier_1/checkpoint"), 2)["critic"].tolist() == [1, 1, 1]
