"""The log says which run is best, why the loss jumped, and why a run is slow."""

import json
import math
import re
import shutil
from pathlib import Path

import numpy as np
import pytest
import runs
import torch
from boards import logged
from repetitions import one_of
from short_runs import NARROW
from systems import NAMES, SYSTEMS, tiny_data
from ten_loops import watched
from test_common_log import begin, Counts, lines, started, state
from test_common_validation import Run
from test_finished import hparams

import moge.loss
import mvdiff.loss
from common import config, log
from common.resume import backups
from common.state import NoValidation
from stereo.readers import list_pairs, read_truth

QUICK = {"workers": 0, "max_steps": 2}


# ------------------------------------------------------------------------------ which run is best


def test_best_follows_the_kept_weights_until_validation_is_turned_off(tmp_path):
    run = Run(tmp_path, init=None)
    run.validation.start(0, 30)
    for step, weight in ((10, 4.0), (20, 9.0), (30, 6.0)):
        run.at(step, weight)
    run.end()
    assert logged(tmp_path, "best/error") == [(10, 6), (20, 1), (30, 1)]
    NoValidation(None, started(tmp_path, 30, 40)).start(30, 40)
    assert math.isnan(logged(tmp_path, "best/error")[-1][1])


def test_best_ends_with_the_score_of_a_blend(tmp_path):
    run = Run(tmp_path, reference=lambda weight: 1 + (weight / 20) ** 2)
    run.validation.start(0, 10)
    run.at(10, 10.0)
    share = run.end()["best"]
    assert 0 < share < 1
    assert logged(tmp_path, "best/error")[-1] == (10, pytest.approx(10 - 10 * share))


@pytest.mark.expensive
def test_a_run_that_went_back_shows_its_new_options_and_no_later_steps(tmp_path, tmp_path_factory):
    system = SYSTEMS["pi3"]
    options = (system.validate, QUICK, {"validate_every": 1, "save_every": 1})
    words = system.words(tiny_data(tmp_path_factory, "pi3"), tmp_path, *options)
    runs.script(*words, "max_steps=3", "lr=1e-3")
    runs.script(*words, "checkpoint=1", "lr=2e-4")
    for folder, lr, steps in ((tmp_path, 2e-4, [1, 2]), (tmp_path / "earlier_1", 1e-3, [1, 2, 3])):
        (shown,) = hparams(folder)
        assert shown["lr"] == lr and "grad_clip" in shown and "workspace" not in shown
        for tag in ("loss/loss", "best/point_error", "val/samples"):
            assert [step for step, _ in logged(folder, tag)] == steps


def test_going_back_takes_an_event_file_that_is_cut_short(tmp_path):
    logger = started(tmp_path)
    for step in (1, 2, 3):
        logger.scalars(step, {"loss": step})
    logger.finish()
    file = max((tmp_path / "tb").iterdir())
    file.write_bytes(file.read_bytes()[:-7])
    backups.move_logs(tmp_path / "earlier_1", 1)
    assert logged(tmp_path, "loss") == [(1, 1)]


def test_a_loss_term_that_one_run_lacks_makes_an_option_differ(tmp_path):
    defaults = tmp_path / "default.yaml"
    defaults.write_text("{batch_size: 1, accumulation: 1, loss: {a: 1}}")
    for count, words in ((1, []), (2, ["loss.b=1"])):
        cfg = config.parse(words, "", defaults, ("loss",))
        begin(log.Logger(tmp_path / str(count)), cfg, 1, 0, 1)
        assert hparams(tmp_path / str(count))[0]["loss (keys)"] == count


# ------------------------------------------------------------------------------ why the loss jumped

SLOW_SECOND_RANK = """
import sys
sys.path.insert(0, ".")
from common import data, dist
from stereo import train
load = data.Batches.__next__
def slowly(batches):
    batches.log.waited += 1000 * dist.rank()
    return load(batches)
data.Batches.__next__ = slowly
dist.run(train.main)
"""


@pytest.mark.expensive
def test_the_log_of_two_ranks_finds_wrong_ground_truth_and_a_slow_rank(tmp_path, tmp_path_factory):
    pairs = list_pairs(tiny_data(tmp_path_factory, "stereo") / "train")
    root = tmp_path / "train"
    for folder in ("left", "right", "disparity"):
        (root / folder).mkdir(parents=True)
    for number, pair in enumerate(pairs):
        shutil.copy(pair.left, root / "left" / f"{number}.jpg")
        shutil.copy(pair.right, root / "right" / f"{number}.jpg")
        offset = 60 if number == 2 else 0
        np.save(root / "disparity" / f"{number}.npy", read_truth(pair, "left") + offset)
    options = {"max_steps": 8, "log_every": 2, "save_every": 0, "data.max_disparity": 400}
    options["ema"] = False
    words = SYSTEMS["stereo"].words(tmp_path, tmp_path / "run", QUICK, options)
    (tmp_path / "slow.py").write_text(SLOW_SECOND_RANK)
    runs.run(tmp_path / "slow.py", *words[1:], ranks=2)

    rows = lines(tmp_path / "run")  # one for each epoch
    assert [row["worst_batch"]["samples"] for row in rows] == 4 * [[str(root / "left" / "2.jpg")]]
    assert {row["worst_batch"]["rank"] for row in rows} == {0, 1}
    for row in rows:
        assert row["loss_max"] > 2 * row["loss/loss"]
        assert row["step"] - row["worst_batch"]["step"] in (0, 1)
        assert row["time/data"] >= 1000


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(NAMES, "moge"))
def test_every_trainer_logs_the_same_answers(name, tmp_path_factory):
    """Three steps of two micro-batches. All are drawn; the last two are saved and validated."""
    root = tiny_data(tmp_path_factory, name)
    workspace = watched(tmp_path_factory, f"{name}.train", "validated").workspace
    output = runs.log_of(workspace)
    rows = runs.metrics(workspace)
    first = min(rows[3])
    assert first.startswith("best/") and rows[2][first] == rows[2][first.replace("best", "val")]
    assert rows[3]["loss_max"] > rows[3]["loss/loss"] and rows[3]["worst_batch"]["step"] == 3
    for sample in rows[3]["worst_batch"]["samples"]:
        path = Path(sample.partition(" (frames")[0])
        assert path.exists() and root in path.parents
    assert rows[2]["time/validation"] == rows[2]["time/saving"] == 0 < rows[2]["time/drawing"]
    assert rows[3]["time/validation"] > 0 and rows[3]["time/saving"] > 0
    assert len(re.findall("vis/ grows .* num_vis_images", output)) == (name == "moge")


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(["stereo", "moge"], "moge"))
def test_a_mixture_has_a_loss_for_each_set(name, tmp_path, tmp_path_factory):
    root = tiny_data(tmp_path_factory, name)
    entry = {"path": str(root / "train")}
    if name == "moge":
        entry = {"path": str(root), "label_type": "synthetic"}
    options = {"data.datasets": json.dumps([entry | {"name": "a"}] * 2)}
    options |= {"data.replay": 0.3, "data.replay_from": entry["path"], "max_steps": 1}
    options |= NARROW.get(name, {})
    options |= {"batch_size" if name == "moge" else "accumulation": 8}
    runs.script(*SYSTEMS[name].words(root, tmp_path, QUICK, options))
    (row,) = lines(tmp_path)
    losses = [row[f"loss_by_set/{part}"] for part in ("a_0", "a_1", "replay")]
    assert min(losses) < row["loss/loss"] < max(losses)


@pytest.mark.parametrize("room", [1, 100])
def test_the_worst_batch_and_the_sets_survive_a_resume(room, tmp_path, monkeypatch):
    monkeypatch.setattr(log, "_MAX_LOSSES", room)
    mixed = {"path": ["a/0", "b/0"], "set": ["a", "b"]}
    first = log.Logger(tmp_path)
    first.add_batch(0, {"path": ["a/1", "a/2"], "set": ["a", "a"]}, torch.tensor(4.0))
    first.add_batch(1, mixed, torch.tensor(5.0), torch.tensor([1.0, 9.0]))
    second = started(tmp_path, 2)
    second.load_state_dict(first.state_dict())
    second.add_batch(2, mixed, torch.tensor(2.0))  # says nothing of either set
    second.step(3, state(), Counts())
    row = lines(tmp_path)[-1]
    assert (row["loss_max"], row["loss_by_set/a"], row["loss_by_set/b"]) == (5, 3, 9)
    samples = {"samples": ["a/0", "b/0"], "sample_losses": [1, 9]}
    assert row["worst_batch"] == {"step": 2, "rank": 0, "loss": 5} | samples

    for step, loss in enumerate([7.0, math.nan, math.nan], 3):
        second.add_batch(step, {"path": [str(step)]}, torch.tensor(loss))
    second.step(6, state(), Counts())
    assert lines(tmp_path)[-1]["worst_batch"]["samples"] == ["4"]
    assert math.isnan(logged(tmp_path, "loss_max")[-1][1])


def test_moge_gives_each_image_the_loss_that_it_has_alone():
    term = lambda weight: {"function": "mask_l2_loss", "weight": weight}
    table = {"b": {"mask": term(1), "more": term(2)}, "a": {"mask": term(5)}}
    mask = torch.tensor([0.0, -1, -2])[:, None, None].expand(3, 4, 4)  # errors of 1, 4 and 9
    known = torch.ones(3, 4, 4, dtype=torch.bool)
    batch = {"depth": known.float(), "intrinsics": torch.eye(3).expand(3, 3, 3)}
    batch |= {"depth_mask_fin": known, "depth_mask_inf": ~known, "label_type": ["b", "a", "b"]}
    losses = moge.loss.total_loss({"points": torch.ones(3, 4, 4, 3), "mask": mask}, batch, table)
    assert moge.loss.sample_losses(losses, batch, table).tolist() == [3, 20, 27]


def test_mvdiff_gives_each_object_its_weighted_loss():
    target = torch.tensor([1.0, 2.0]).view(2, 1, 1, 1, 1, 1)
    batch = {"target": target, "snr": torch.tensor([1.0, 10.0]).view(2, 1, 1)}
    each = mvdiff.loss.sample_losses({"prediction": 0 * target}, batch, snr_gamma=5)
    assert each.tolist() == [1, 2]


# ------------------------------------------------------------------------------ why it is slow


def test_throughput_counts_training_alone(tmp_path, monkeypatch, capsys):
    clock = [0.0]
    monkeypatch.setattr(log.time, "perf_counter", lambda: clock[0])
    logger = started(tmp_path, samples=8)
    for step in range(2):  # the first validation precedes the window
        with logger.timed("validation"):
            clock[0] += 30
        logger.begin_step(step)
        clock[0] += 2
    logger.step(2, state(), Counts())
    logger.finish()
    row = lines(tmp_path)[-1]
    assert (row["time/step"], row["time/samples_per_s"], row["time/validation"]) == (2, 4, 30)
    assert "(training 0:04, validation 1:00)" in capsys.readouterr().out
