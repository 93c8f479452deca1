"""Each trainer's log says which run is best, why the loss jumped, and which rank is slow."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
import runs
from boards import events_in, logged
from five_loops import watched
from repetitions import one_of
from short_runs import tiny as tiny
from systems import NAMES, SYSTEMS
from tensorboard.plugins.hparams.metadata import SESSION_START_INFO_TAG
from tensorboard.plugins.hparams.metadata import parse_session_start_info_plugin_data

import moge.loss
import moge.options
from common.log import Logger
from stereo.readers import list_pairs, read_truth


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
def test_a_run_that_went_back_shows_its_new_options_and_no_later_steps(tiny, tmp_path):
    options = {"workspace": tmp_path, "validate_every": 1, "max_steps": 2}
    words = tiny.words("pi3", SYSTEMS["pi3"].validate, options)
    runs.script(*words, "max_steps=3", "lr=1e-3")
    runs.script(*words, "checkpoint=1", "lr=2e-4")
    for folder, lr, steps in ((tmp_path, 2e-4, [1, 2]), (tmp_path / "earlier_1", 1e-3, [1, 2, 3])):
        (shown,) = hparams(folder)
        assert shown["lr"] == lr and "grad_clip" in shown and "workspace" not in shown
        for tag in ("loss/loss", "best/point_error"):
            assert [step for step, _ in logged(folder, tag)] == steps
        assert [step for step, _ in logged(folder, "val/samples")][-1] == steps[-1]
        assert all((folder / f"vis/step_{step:08d}").is_dir() for step in steps if step > 1)


@pytest.mark.expensive
def test_metrics_jsonl_is_strict_json(tiny):
    """JavaScript and jq know no NaN. A run that resumes without validation has no best score."""
    tiny.train("moge", SYSTEMS["moge"].validate, {"max_steps": 2})
    for steps in (3, 4):
        tiny.train("moge", {"max_steps": steps})
    rows = (tiny.workspace / "metrics.jsonl").read_text().splitlines()
    assert {json.loads(row, parse_constant=pytest.fail)["step"] for row in rows} == {1, 2, 3, 4}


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
def test_the_log_of_two_ranks_finds_wrong_ground_truth_and_a_slow_rank(tiny, tmp_path):
    pairs = list_pairs(tiny.data("stereo") / "train")
    root = tmp_path / "train"
    for folder in ("left", "right", "disparity"):
        (root / folder).mkdir(parents=True)
    for number, pair in enumerate(pairs):
        shutil.copy(pair.left, root / "left" / f"{number}.jpg")
        shutil.copy(pair.right, root / "right" / f"{number}.jpg")
        offset = 60 if number == 2 else 0
        np.save(root / "disparity" / f"{number}.npy", read_truth(pair, "left") + offset)
    options = {"max_steps": 8, "log_every": 2, "save_every": 0, "data.max_disparity": 400}
    options |= {"ema": False, "workers": 0}
    words = SYSTEMS["stereo"].words(tmp_path, tmp_path / "run", options)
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
def test_every_trainer_logs_the_same_answers(name, tiny):
    """Three steps of two micro-batches. All are drawn; the last two are saved and validated."""
    root = tiny.data(name)
    workspace = watched(tiny.factory, f"{name}.train", "validated").workspace
    rows = runs.metrics(workspace)
    first = min(rows[3])
    assert first.startswith("best/") and rows[2][first] == rows[2][first.replace("best", "val")]
    assert rows[3]["loss_max"] > rows[3]["loss/loss"] and rows[3]["worst_batch"]["step"] == 3
    for sample in rows[3]["worst_batch"]["samples"]:
        path = Path(sample.partition(" (frames")[0])
        assert path.exists() and root in path.parents
    assert rows[2]["time/validation"] == rows[2]["time/saving"] == 0 < rows[2]["time/drawing"]
    assert rows[3]["time/validation"] > 0 and rows[3]["time/saving"] > 0
