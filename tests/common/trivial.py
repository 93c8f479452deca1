"""A train.py for a single number, on the real Run, Checkpoints, Validation and Logger. It has lbm's
kind of schedule: `epochs` passes over the data. A command takes milliseconds.
"""

import json
from contextlib import ExitStack, contextmanager, redirect_stdout
from dataclasses import dataclass, field
from io import StringIO
from pathlib import Path
from unittest import mock

import numpy as np
import torch
import torch.utils.tensorboard

from common import config, data, dist
from common.log import due
from common.resume.record import OptionKinds
from common.run import Run
from common.scoring.results import Measure, Result
from common.state import NoValidation, new_state
from common.training import launch_log
from common.validation import Validation
from common.weights import fit_weights, read_weights

DEFAULTS = """
data: {root: null, check: false}
val: {root: null, first: null, keep: "off", keep_within: 0.05, drawn: 0}
epochs: 1
lr: 0.3
batch_size: 1
accumulation: 1
total_batch_size: null
amp: "off"
allow_tf32: false
workspace: null
checkpoint: latest
init: null
seed: 0
max_steps: null
patience: 0
workers: 0
save_every: 2
validate_every: 2
keep_last: 3
keep_every: 0
max_bad_steps: 3
max_bad_fraction: 0.0
remote_cache: null
"""


class Killed(BaseException):
    """Stands for kill -9."""


@dataclass
class Outcome:
    refusal: str = ""
    was_killed: bool = False
    output: str = ""
    action: str = ""
    first_step: int = 0
    first_weight: float = 0.0
    stride: int = 0  # total batch size
    # Of each step that was made, by its number from 1
    weights: dict[int, float] = field(default_factory=dict)
    rates: dict[int, float] = field(default_factory=dict)
    positions: dict[int, int] = field(default_factory=dict)  # of its first sample


def error_of(weight: float, labels: list[float]) -> float:
    return float(np.mean([(weight - label) ** 2 for label in labels]))


def reference_error(weight: float) -> float:
    return 1 + weight**2 / 50


def rate_at(step: int, length: int, lr: float) -> float:
    return lr * (1 - step / length)


def main(cfg, outcome: Outcome, kill_after: int | None) -> None:
    run = Run(cfg, OptionKinds())
    log, checkpoints = run.log, run.checkpoints
    try:
        targets = json.loads(Path(cfg.data.root).read_text())
        length = cfg.epochs * run.steps_per_epoch(max(1, len(targets) // run.samples_a_step))
        last_step = run.decide(length, len(targets))
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        if run.saved is None and cfg.init:
            fit_weights(model, read_weights(cfg.init)[0])
        optimizer = torch.optim.SGD(model.parameters(), cfg.lr, momentum=0.5)
        state = new_state(cfg, model, optimizer, log)
        step = run.restore(state)
        outcome.action = run.decision.action
        outcome.first_step, outcome.first_weight = step, model.weight.item()
        outcome.stride = data.samples_a_step(cfg)

        plan = data.plan(cfg, *run.data_steps(last_step))
        run.start(state, last_step)
        validation = open_validation(cfg, state, checkpoints)
        validation.start(step, last_step)
        if kill_after == 0:
            raise Killed
        while step < last_step and not validation.ended:
            first, *_ = [next(plan)[0] for _ in range(cfg.accumulation)]
            batch = [targets[(first + i) % len(targets)] for i in range(outcome.stride)]
            optimizer.param_groups[0]["lr"] = rate_at(step, length, cfg.lr)
            model.weight.grad = model.weight.detach() - sum(batch) / len(batch)
            optimizer.step()
            step += 1
            outcome.weights[step] = model.weight.item()
            outcome.rates[step] = optimizer.param_groups[0]["lr"]
            outcome.positions[step] = first
            log.scalars(step, {"weight": model.weight.item()})
            if due(step, cfg.save_every) or step == last_step:
                checkpoints.save(step, state)
            elif validation.is_due(step):
                checkpoints.save(step, state, interim=True)
            if len(outcome.weights) == kill_after:
                raise Killed
            if due(step, cfg.validate_every) or step == last_step:
                validation.run(step)
        validation.finish(step)
        checkpoints.finish()
    finally:
        checkpoints.wait()
        checkpoints.writer.shutdown()
        if log.lock:
            log.lock.close()


def open_validation(cfg, state, checkpoints):
    if not cfg.val.root:
        return NoValidation(cfg, state.log)

    def score(labels: list[float] | str, drawn: int) -> Result:
        weight = state.model.weight.item()
        if labels == "reference":
            return Result({"error": reference_error(weight)}, {})
        samples = {str(i): {"error": (weight - label) ** 2} for i, label in enumerate(labels)}
        return Result({"error": error_of(weight, labels)}, samples)

    labels = json.loads(Path(cfg.val.root).read_text())
    reference = ("", "", lambda *_: "reference")
    measures = [Measure("error", "error")]
    return Validation(cfg, state, checkpoints, measures, labels, score, reference)


def train(home: Path, options: dict, gpus: int = 1, kill_after: int | None = None) -> Outcome:
    """Run a command as the first of so many ranks, whose work is all done here. Options that are
    None are left out. kill_after: steps; 0 is a start that fails before its first one.
    """
    defaults = home / "default.yaml"
    if not defaults.exists():
        defaults.write_text(DEFAULTS)
    words = [f"{key}={value}" for key, value in options.items() if value is not None]
    outcome = Outcome()
    alone = {
        "world_size": lambda: gpus,
        "gather": lambda value: [value] * gpus,
        "first": lambda work: work(),
        "from_first": lambda tensors: tensors,
        "check_drift": lambda *_: None,
        "communication": str,
    }
    with ExitStack() as stack:
        stack.enter_context(mock.patch.multiple(dist, **alone))
        stack.enter_context(mock.patch("signal.signal", lambda *_: None))
        stack.enter_context(without_board_and_git())
        output = stack.enter_context(redirect_stdout(StringIO()))
        try:
            main(config.parse(words, "", defaults), outcome, kill_after)
        except ValueError as error:
            outcome.refusal = str(error)
        except Killed:
            outcome.was_killed = True
    outcome.output = output.getvalue()
    return outcome


@contextmanager
def without_board_and_git():
    """TensorBoard's writer and `git status` would take most of the time."""
    with (
        mock.patch.object(torch.utils.tensorboard, "SummaryWriter", Board),
        mock.patch.object(launch_log, "_commit", lambda _: "no git commit"),
    ):
        yield


class Board:
    """In place of TensorBoard's writer."""

    def __init__(self, *_, **__):
        self.file_writer = self

    def ignore(self, *_):
        pass

    add_text = add_scalar = add_summary = ignore
