"""Each trainer's log says which run is best, why the loss jumped, and which rank is slow."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
import runs
import torch
from boards import events_in, logged
from five_loops import watched
from repetitions import one_of
from short_runs import NARROW
from systems import NAMES, SYSTEMS, tiny_data
from tensorboard.plugins.hparams.metadata import (
    SESSION_START_INFO_TAG,
    parse_session_start_info_plugin_data,
)

import moge.loss
import moge.options
import mvdiff.loss
from common.log import Logger
from stereo.readers import list_pairs, read_truth

QUICK = {"workers": 0, "max_steps": 2}


def lines(workspace: Path) -> list[dict]:
    return [json.loads(line) for line in (workspace / "metrics.jsonl").read_text().splitlines()]


def hparams(workspace: Path) -> list[dict]:
    """The options of each session that TensorBoard's HPARAMS tab finds."""
    values = [value for event in events_in(workspace / "tb") for value in event.summary.value]
    starts = [it.metadata.plugin_data.content for it in values if it.tag == SESSION_START_INFO_TAG]
    sessions = [parse_session_start_info_plugin_data(it).hparams for it in starts]
    return [{key: it.number_value for key, it in session.items()} for session in sessions]


# ------------------------------------------------------------------------------ which run is best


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
        for tag in ("loss/loss", "best/point_error"):
            assert [step for step, _ in logged(folder, tag)] == steps
        assert [step for step, _ in logged(folder, "val/samples")][-1] == steps[-1]
        assert all((folder / f"vis/step_{step:08d}").is_dir() for step in steps if step > 1)


def test_a_loss_term_that_one_run_lacks_makes_an_option_differ(tmp_path):
    counts = []
    for number, words in enumerate([[], ["loss.sfm.more.function=edge_loss"]]):
        with Logger(tmp_path / str(number)) as log:
            log.open(moge.options.parse(words), 0, 1, 1)
        counts.append(hparams(log.folder)[0]["loss (keys)"])
    assert counts[0] < counts[1]


# ------------------------------------------------------------------------------ why the loss jumped

SLOW_SECOND_RANK = """
import sys
sys.path.insert(0, ".")
from common import data, dist
from stereo import train
def slowly(read, keys, cfg, log, load=data.batches):
    for batches in load(read, keys, cfg, log):
        log.waited += 1000 * dist.rank()
        yield batches
data.batches = slowly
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
    rows = runs.metrics(workspace)
    first = min(rows[3])
    assert first.startswith("best/") and rows[2][first] == rows[2][first.replace("best", "val")]
    assert rows[3]["loss_max"] > rows[3]["loss/loss"] and rows[3]["worst_batch"]["step"] == 3
    for sample in rows[3]["worst_batch"]["samples"]:
        path = Path(sample.partition(" (frames")[0])
        assert path.exists() and root in path.parents
    assert rows[2]["time/validation"] == rows[2]["time/saving"] == 0 < rows[2]["time/drawing"]
    assert rows[3]["time/validation"] > 0 and rows[3]["time/saving"] > 0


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
