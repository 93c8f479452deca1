"""What a run remembers: a refused write, that it has finished, what was typed, where it came from.
Shown with the trainer of tests/support/trivial.py.
"""

import errno
import json
import os
import shutil
import signal
import time
from pathlib import Path
from unittest import mock

import pytest
import trivial
from trivial_runs import files_in, steps_in, table, weight_in
from trivial_runs import home as home
from trivial_runs import train as train

from common import checkpoint, config, data, dist, resume, stop, watch, workspace
from stereo.options import SCHEMA

FULL = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.mark.parametrize("stops", [False, True])
def test_weights_that_the_disk_has_refused_are_written_later(train, monkeypatch, stops):
    """Step 2 is the best. Its checkpoint is refused too, so only the memory has it."""
    write = checkpoint.write

    def failing(path, content):
        seen.append(content["step"])
        if max(seen) <= 2:
            raise FULL
        write(path, content)

    seen = []
    monkeypatch.setattr(checkpoint, "write", failing)
    after_step = lambda step: stops and step == 3 and signal.raise_signal(signal.SIGTERM)
    outcome = train(init="c.pt", keep_last=1, after_step=after_step)
    assert weight_in("run") == outcome.weights[2] and table()["best"] == 2
    assert weight_in("run/checkpoint/start.pt") == 0.5


@pytest.mark.parametrize("change", [{"val__root": None}, {"val__select_by": "size"}, "labels"])
def test_a_run_that_has_stopped_early_stays_finished(train, change):
    first = train(patience=1)
    assert max(first.weights) == 4
    if change == "labels":  # for which the last step is the best
        Path("val.json").write_text("[9]")
    for _ in range(2):
        assert not train(patience=1, **({} if change == "labels" else change)).weights
    assert Path("run/checkpoint/best.pt").exists() and steps_in("run") == [2, 4]
    assert train(patience=9).first_step == 4 and 8 in steps_in("run")


def test_the_last_weights_of_a_run_that_has_stopped_early_are_scored_on_new_labels(train):
    first = train(patience=1)
    Path("val.json").write_text("[9]")
    train(patience=1, validate_every=3)
    assert weight_in("run") == first.weights[4]


def test_a_typed_accumulation_counts_although_the_run_has_fitted_the_same(train):
    train(gpus=2, max_steps=1)
    assert train(max_steps=2).cfg.accumulation == 2
    assert train(gpus=2, max_steps=3, accumulation=2).stride == 4
    assert train(max_steps=4, accumulation=2).stride == 4  # as an elastic job repeats it


def test_another_workspace_keeps_the_best_weights_and_gets_its_own_patience(train):
    Path("val.json").write_text("[0]")
    train(init="c.pt", patience=1)
    before = files_in(Path("run"))
    for _ in range(2):
        train(init="c.pt", patience=2, checkpoint="run", workspace="next")
        assert weight_in("next") == 0.5 and steps_in("next") == [4, 6]
    assert files_in(Path("run")) == before


def test_another_workspace_takes_no_best_weights_of_later_steps(train):
    train(lr=0.1, keep_last=0)
    outcome = train(lr=0.1, checkpoint="run:2", workspace="next", max_steps=3)
    assert weight_in("next") == outcome.weights[3] and not Path("next/earlier_1").exists()


def test_the_step_that_another_workspace_continues_can_be_its_best(train):
    first = train(lr=0.1, keep_last=0)
    train(lr=3.0, checkpoint="run:2", workspace="next", max_steps=3)
    assert weight_in("next") == first.weights[2]


def test_parts_whose_weights_the_user_has_moved_stay(train):
    train(max_steps=4)
    Path("run/checkpoint/00000004.pt").rename("mine.pt")
    train(max_steps=3)
    assert Path("run/checkpoint/00000004_optimizer.pt").exists()


@pytest.mark.parametrize("move", [shutil.move, shutil.copytree])
def test_a_config_follows_its_run(train, home, move):
    train(max_steps=2)
    move("run", "moved")
    outcome = trivial.train(home, {"config": "moved/config.yaml", "max_steps": 4})
    assert outcome.first_step == 2 and steps_in("moved") == [2, 4] and 4 not in steps_in("run")


def test_a_config_follows_a_finished_run_through_two_moves(train, home):
    train()
    for old, new in (("run", "moved"), ("moved", "again")):
        shutil.move(old, new)
        assert trivial.train(home, {"config": f"{new}/config.yaml"}).first_step == 8


def test_a_workspace_that_is_edited_in_a_runs_config_holds(train, home):
    train(max_steps=2)
    path = Path("run/config.yaml")
    config.save(config.read(path) | {"workspace": "fresh"}, path)
    assert trivial.train(home, {"config": path}).first_step == 0 and steps_in("fresh") == [2]


def test_a_kill_leaves_no_part_of_a_checkpoint_for_good(train, monkeypatch):
    with mock.patch.object(checkpoint, "_remove", side_effect=[None, None, OSError("killed")]):
        train(max_steps=4, keep_last=1)  # while it prunes step 2
    folder = Path("run/checkpoint")
    assert (folder / "00000002_optimizer.pt").exists()
    for name in ("00000005_optimizer.pt", "00000005_ema.pt", "00000001_ema.pt", "00000007_ema.pt"):
        (folder / name).touch()
    train(keep_last=1)
    kept = ["00000001_ema.pt", "00000007_ema.pt", "00000008.pt", "00000008_optimizer.pt"]
    assert sorted(path.name for path in folder.glob("0*")) == kept


def test_only_a_file_that_changes_is_progress(train, monkeypatch):
    """The disk is polled three times for each of two sizes."""
    sizes = [1, 1, 1, 2, 2, 2]
    wait = workspace.wait

    def slow(futures, timeout):
        waited = wait(futures)
        if not sizes or watch.mark["phase"] != "saving" or not steps_in("run"):
            return waited
        path = Path("run/checkpoint", checkpoint.UNFINISHED)
        idle.append(watch.mark["idle"])
        watch.mark["idle"] += 1
        if (size := sizes.pop(0)) != (path.exists() and path.stat().st_size):
            path.write_bytes(bytes(size))
        return mock.Mock(not_done=True)

    idle = []
    monkeypatch.setattr(workspace, "wait", slow)
    train(max_steps=1, val__root=None)
    assert idle == [0, 0, 1, 2, 0, 1]


@pytest.mark.parametrize("key", ["optimizer.type", "optimizer.params.0.amsgrad"])
def test_what_chooses_the_moments_cannot_change(key):
    with pytest.raises(ValueError, match=r"cannot change.*--init run"):
        resume.check([resume.Change(key, "old", "new", False, False)], SCHEMA, Path("run"), [])


def test_a_stop_signal_that_ends_the_workers_does_not_fail_a_validation():
    parent = os.getpid()

    def read(key, attempt):
        while key >= 2 and os.getpid() != parent:
            time.sleep(0.01)
        return {"key": key, "pid": os.getpid()}

    with pytest.raises(SystemExit, match="143"), stop.Stop():
        batches = data.loader(data.Guarded(read), [[0], [1], [2], [3]], 1)
        first = [next(batches), next(batches)]
        signal.raise_signal(signal.SIGTERM)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # as after a step
        os.kill(int(first[0]["pid"][0]), signal.SIGKILL)
        keys = [int(batch["key"][0]) for batch in [*first, *batches]]
    assert keys == [0, 1, 2, 3]


def test_process_1_ends_on_sigterm_from_its_start(monkeypatch):
    def main():
        handler = signal.getsignal(signal.SIGTERM)
        handler(signal.SIGTERM, None)

    monkeypatch.setattr(dist, "os", mock.Mock(wraps=os, environ=os.environ, getpid=lambda: 1))
    with pytest.raises(SystemExit, match="143"):
        dist.run(main)


def test_the_table_has_the_initial_weights_if_the_last_have_diverged(train):
    outcome = train(init="c.pt", lr=".inf", max_steps=2)
    assert "NOTHING IMPROVED" in outcome.output
    error = json.loads(Path("run/progress.json").read_text())["scores"]["0"]["own"]["error"]
    assert f"{error:.3g}" in outcome.output.rpartition("validation samples")[2]


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EROFS])
@pytest.mark.parametrize("place", ["common.workspace.locking_run", "common.config.save"])
def test_a_start_without_room_names_the_folder_and_the_remedy(train, monkeypatch, code, place):
    monkeypatch.setattr(place, mock.Mock(side_effect=OSError(code, os.strerror(code))))
    assert train().failure.startswith(f"cannot write to run: {os.strerror(code)}: choose")
