"""What a run says about its steps, its scores and its weights."""

import shlex
import time

import pytest
import torch
from test_common_log import begin, started
from test_common_validation import Run, stored

from common import config
from common.log import Logger
from common.training.result import log_result


def last_lines(run: Run, capsys) -> list[str]:
    capsys.readouterr()
    log_result(run.validation.state, "my folder/train.py", "IMAGE")
    return capsys.readouterr().out.splitlines()


def trained(folder, step: int, weight: float, **options) -> Run:
    run = Run(folder, **options)
    run.validation.start(0, step)
    run.at(step, weight)
    run.checkpoints.save(step, run.validation.state)
    return run


@pytest.mark.parametrize(
    ("weight", "reference", "words"),
    [
        (9.0, lambda weight: 1.0, "step 100"),
        (10.0, lambda weight: 1 + 0.0025 * weight**2, "42% of the way"),
    ],
)
def test_the_last_lines_name_the_best_weights(weight, reference, words, tmp_path, capsys):
    run = trained(tmp_path / "my run", 100, weight, reference=reference)
    run.end()
    named, command = last_lines(run, capsys)
    best = tmp_path / "my run" / "checkpoint" / "best.pt"
    assert named == f"Weights: {best} ({words})"
    expected = ["python", "my folder/infer.py", "IMAGE", "--checkpoint", str(best)]
    expected += ["--out", str(tmp_path / "my run" / "results")]
    assert shlex.split(command.removeprefix("Next:    ")) == expected
    assert (tmp_path / "my run" / "log.txt").read_text().endswith(f"{command}\n")


@pytest.mark.parametrize("ema", [False, True])
def test_without_validation_they_name_the_last_weights(ema, tmp_path, capsys):
    run = Run(tmp_path)
    assert last_lines(run, capsys) == []  # nothing is saved
    run.validation.state.ema = torch.nn.Linear(1, 1, bias=False) if ema else None
    run.checkpoints.save(7, run.validation.state)
    run.checkpoints.finish()
    ending = "_ema.pt (step 7, EMA)" if ema else ".pt (step 7)"
    assert last_lines(run, capsys)[0].endswith(f"checkpoint/00000007{ending}")
    run.validation.state.guard.stopping = True
    assert last_lines(run, capsys) == []


def test_unreadable_weights_do_not_fail_a_finished_run(tmp_path, capsys):
    run = trained(tmp_path, 100, 9.0)
    run.end()
    (tmp_path / "checkpoint" / "best.pt").write_text("damaged")
    (line,) = last_lines(run, capsys)
    assert line.startswith("WARNING: cannot read the resulting weights")


@pytest.mark.parametrize(
    ("step", "weight", "words"),
    [
        (3, -0.01, "kept the initial weights. 3 steps are too few"),
        (100, -0.01, "kept the initial weights. See `If nothing improved`"),
        (100, 0.01, "error changed by less than 1%. See `If nothing improved`"),
    ],
)
def test_nothing_improved_says_why_and_what_was_kept(step, weight, words, tmp_path, capsys):
    run = trained(tmp_path, step, weight)
    assert run.end()["verdict"].startswith(f"NOTHING IMPROVED: {words}")
    named, command = last_lines(run, capsys)
    is_unchanged = weight < 0
    assert named.endswith("(initial weights, unchanged)") == is_unchanged
    assert command.startswith("Next:    train again")


def test_the_time_line_adds_up_to_the_whole_run(tmp_path, capsys, monkeypatch):
    logger = started(tmp_path)
    monkeypatch.setattr(time, "time", lambda: logger._created + 380)
    logger._spent |= {"scene generation": 134.2, "training": 38.9, "final evaluation": 131.0}
    logger.stop_clock()
    logger.finish()
    phases = "scene generation 2:14, training 0:38, final evaluation 2:11, other 1:17"
    assert capsys.readouterr().out == f"Time: 6:20 ({phases})\n"


def test_a_blend_is_kept_but_not_charted(tmp_path):
    run = trained(tmp_path, 100, 4.0)
    charted = (tmp_path / "metrics.jsonl").read_text()
    torch.nn.init.constant_(run.model.weight, 9.0)
    run.validation.run_blend(0.5)
    assert (tmp_path / "metrics.jsonl").read_text() == charted
    assert run.end()["best"] == 0.5 and stored(tmp_path).weight == 9
    assert stored(tmp_path).about == {"config": {"width": 1}, "step": 100, "share": 0.5}


def test_the_lines_of_the_first_steps_have_the_loss(tmp_path, capsys):
    logger = started(tmp_path)
    for step, loss in ((1, 0.5), (2, 0.25)):
        logger.add({"loss/loss": torch.tensor(loss)})
        logger.began -= 6
        logger.begin_step(step)
    output = capsys.readouterr().out
    assert "step 1/10  loss 0.5  " in output and "step 2/10  loss 0.375  " in output
    assert logger.means() == {"loss/loss": 0.375}


def test_early_lines_keep_their_time(tmp_path, monkeypatch):
    now = time.mktime((2026, 1, 2, 3, 4, 0, 0, 0, -1))
    monkeypatch.setattr(time, "time", lambda: now)
    logger = Logger(tmp_path)
    for line in ("before", "after"):
        now += 20
        logger.text(line)
    logger.early_lines.insert(0, "launch")
    now += 10
    cfg = config.Config({"batch_size": 2, "accumulation": 4})
    begin(logger, cfg, 8, 0, 3)
    steps = "steps 0 to 3, each of 8 samples (batch size 2 x 1 process x accumulation 4)"
    lines = ["00 launch", "20 before", "40 after", f"50 {steps}"]
    written = (tmp_path / "log.txt").read_text().splitlines()
    assert written == [f"2026-01-02 03:04:{line}" for line in lines]
