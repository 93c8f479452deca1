"""A train.py for a single number, in the form of lbm/train.py and on the real core.
Its weight moves towards the mean of the numbers in the JSON file `data.root`. It takes 30 ms.

    outcome = trivial.train(home, {"data.root": "train.json", "workspace": "run"})

Its defaults are written to HOME/mine/configs/default.yaml, where a test may edit them.
"""

import json
from collections.abc import Callable
from contextlib import ExitStack, contextmanager, redirect_stdout
from dataclasses import dataclass, field
from io import StringIO
from pathlib import Path
from unittest import mock

import numpy as np
import torch
import torch.utils.tensorboard

from common import data, dist, optim, source
from common import log as logging
from common import options as parsing
from common.command_line import refuse_idle
from common.draw import Sheet
from common.files.disk import write_whole
from common.log import Logger, due
from common.options import Options, Schema
from common.run_data import RunData
from common.scores import Measure, Result
from common.stop import Stop
from common.validation import Validation
from common.weights import fit_weights, read_weights
from common.workspace import Workspace

DEFAULTS = """
data: {root: null, check: false, replay: 0.0}
val: {root: null, first: null, keep: "off", keep_within: 0.05, drawn: 0, select_by: null}
model: {width: 1, dropout: 0.0}
steps: null
epochs: 1
lr: 0.3
batch_size: 1
accumulation: 1
total_batch_size: null
amp: "off"
allow_tf32: null
deterministic: false
workspace: null
checkpoint: latest
init: null
init_allow: []
init_section: auto
lora: null
seed: 0
max_steps: null
overfit: false
patience: 0
workers: 0
log_every: 0
save_every: 2
validate_every: 2
keep_last: 3
keep_every: 0
max_bad_steps: 3
max_bad_fraction: 0.0
remote_cache: null
timeout: 0
"""
MEASURES = [Measure("error", "error"), Measure("size", "size")]


class Killed(BaseException):
    """Stands for kill -9."""


@dataclass
class Outcome:
    refusal: str = ""  # the message of a ValueError
    failure: str = ""  # that of a Failure or an OSError
    exit_code: int = 0  # after a stop signal
    was_killed: bool = False
    output: str = ""
    cfg: Options | None = None
    origin: Path | None = None  # the folder of the checkpoint that it has continued
    first_step: int = 0
    first_weight: float = 0.0
    stride: int = 0  # total batch size
    # Of each step that was made, by its number from 1
    weights: dict[int, float] = field(default_factory=dict)
    kept: dict[int, float] = field(default_factory=dict)  # their average, if there is one
    rates: dict[int, float] = field(default_factory=dict)
    positions: dict[int, int] = field(default_factory=dict)  # of its first sample


def error_of(weight: float, labels: list[float]) -> float:
    return float(np.mean([(weight - label) ** 2 for label in labels]))


def reference_error(weight: float) -> float:
    return 1 + weight**2 / 50


def rate_at(step: int, length: int, lr: float) -> float:
    return lr * (1 - step / length)


def defaults_of(home: Path) -> Path:
    path = home.absolute() / "mine" / "configs" / "default.yaml"
    if not path.exists():
        write_whole(path, [DEFAULTS.encode()])
    return path


def parse(words: list[str], home: Path) -> Options:
    return parsing.parse(words, __doc__, Schema(defaults_of(home)))


def loop(cfg, workspace: Workspace, log: Logger, outcome: Outcome, after_step, has_ema) -> None:
    saved = workspace.load(lambda name: name, weight_options=[])

    targets = json.loads(Path(cfg.data.root).read_text())
    sets = open_sets(cfg, targets)
    steps_per_epoch = workspace.steps_per_epoch(max(1, sets.count // workspace.total_batch_size))
    total_steps = cfg.steps or cfg.epochs * steps_per_epoch
    last_step = min(total_steps, cfg.max_steps or total_steps)

    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    refuse_idle(cfg, [], workspace.changes)
    if cfg.init and not saved:
        fit_weights(model, read_weights(cfg.init)[0])
    ema = optim.make_ema(model) if has_ema else None
    about = {"config": dict(cfg.model)}
    optimizers = [torch.optim.SGD(model.parameters(), cfg.lr, momentum=0.5)]
    step = position = 0

    def state() -> dict:
        return {
            "model": model.state_dict(),
            **({"ema": ema.state_dict()} if ema else {}),
            "about": about,
            "optimizers": optim.state_dicts(model, optimizers),
            "scaler": {},
            "step": step,
            "skipped": 0,
            "position": position,
            "run": workspace.record(),
        }

    if saved:
        model.load_state_dict(saved["model"])
        if ema:
            ema.load_state_dict(saved["ema"])
        optim.load_state_dicts(model, optimizers, saved["optimizers"], workspace.changes)
        step = saved["step"]
        position = saved["position"]
    kept = ema or model
    scores = lambda labels, drawn: score(kept.weight.item(), labels)
    shown = (Sheet([]), [["--data", cfg.val.root]])
    validation = Validation(workspace, kept, about, sets, last_step, MEASURES, scores, *shown)
    workspace.begin(state(), sets, last_step)
    outcome.origin = workspace.origin
    outcome.first_step, outcome.first_weight = step, model.weight.item()
    outcome.stride = workspace.total_batch_size

    validation.resume(step)
    after_step(step)
    loader = data.batches(lambda key, attempt: {}, data.plan(cfg, position), cfg, log)

    with Stop() as stop:
        while step < last_step and not validation.is_out_of_patience():
            batches = stop.next(loader, step)
            if batches is None:
                break
            # Each rank does the work of all, so no gradient has to travel
            first = int(batches[0]["position"][0]) - dist.rank() * cfg.batch_size
            numbers = [targets[(first + i) % len(targets)] for i in range(outcome.stride)]
            optimizers[0].param_groups[0]["lr"] = rate_at(step, total_steps, cfg.lr)
            error = model.weight.detach() - sum(numbers) / len(numbers)
            model.weight.grad = error
            optimizers[0].step()
            if ema:
                optim.update_ema(ema, model, 0.5, torch.tensor(False))
            log.add({"loss/loss": error.square() / 2})
            step += 1
            position += workspace.total_batch_size
            outcome.weights[step] = model.weight.item()
            outcome.kept[step] = kept.weight.item()
            outcome.rates[step] = optimizers[0].param_groups[0]["lr"]
            outcome.positions[step] = first
            log.scalars(step, {"weight": model.weight.item()})

            should_save = due(step, cfg.save_every) or validation.is_due(step)
            if due(step, cfg.log_every) or should_save:
                log.write(step, optimizers, 0)
            if should_save:
                workspace.save(state())
            after_step(step)
            if validation.is_due(step):
                validation.run(step)

        log.write(step, optimizers, 0)
        workspace.finish(state())
    validation.report(step)


def open_sets(cfg: Options, targets: list[float]) -> RunData:
    """The held-out set is a list of labels. Any `val.keep` but off stands for `reference_error`."""
    sets = RunData(cfg)
    sets.count = len(targets)
    labels = json.loads(Path(cfg.val.root).read_text()) if cfg.val.root else None
    reference = ("", "", lambda *_: "reference") if "keep" in cfg.val else None
    sets.hold_out(labels, lambda _: [], reference)
    return sets


def score(weight: float, labels: list[float] | str) -> Result:
    if labels == "reference":
        return Result({"error": reference_error(weight)}, {})
    samples = {str(i): {"error": (weight - label) ** 2} for i, label in enumerate(labels)}
    return Result({"error": error_of(weight, labels), "size": abs(weight)}, samples)


# ------------------------------------------------------------------------------ for tests


def train(
    home: Path,
    options: dict,
    gpus: int = 1,
    kill_after: int | None = None,
    after_step: Callable[[int], None] = lambda step: None,
    real: tuple[str, ...] = (),
    has_ema: bool = False,
) -> Outcome:
    """Run a command as the first of so many ranks, whose work is all done here.

    options: those that are None are left out; `config` may be a list of files.
    kill_after: steps; 0 is a start that fails before its first one.
    after_step: is given the first step, then each one after its save and before its validation.
    real: see `without_board_and_git`.
    has_ema: the average of the weights is validated and kept, as in stereo, moge and mvdiff.
    """
    options = dict(options)
    files = options.pop("config", None) or []
    words = [f"config={file}" for file in (files if isinstance(files, list) else [files])]
    words += [f"{key}={value}" for key, value in options.items() if value is not None]
    outcome = Outcome()

    def act(step: int) -> None:
        after_step(step)
        if len(outcome.weights) == kill_after:
            raise Killed

    with ExitStack() as stack:
        if gpus > 1:
            alone = {"world_size": lambda: gpus, "from_first": lambda tensors: tensors}
            stack.enter_context(mock.patch.multiple(dist, **alone))
        stack.enter_context(without_board_and_git(real))
        output = stack.enter_context(redirect_stdout(StringIO()))
        try:
            cfg = outcome.cfg = parse(words, home)
            with Logger(cfg.workspace) as log, Workspace(cfg, log) as workspace:
                loop(cfg, workspace, log, outcome, act, has_ema)
        except (dist.Failure, OSError) as error:
            outcome.failure = str(error)
        except ValueError as error:
            outcome.refusal = str(error)
        except SystemExit as end:
            outcome.exit_code = end.code
        except Killed:
            outcome.was_killed = True
    outcome.output = output.getvalue()
    return outcome


@contextmanager
def without_board_and_git(real: tuple[str, ...] = ()):
    """TensorBoard's writer, `git status` and the archive of common/ would take most of the time.
    Of the code, only HOME/mine/*.py counts.

    real: "board" keeps TensorBoard, and "source" the whole record of the code.
    """
    with ExitStack() as stack:
        stack.enter_context(mock.patch.object(source, "_commit", lambda _: "no git commit"))
        if "board" not in real:
            stack.enter_context(mock.patch.object(torch.utils.tensorboard, "SummaryWriter", Board))
            stack.enter_context(mock.patch.object(logging, "_write_hparams", Board.ignore))
        if "source" not in real:
            own = lambda folder: {f"mine/{it.name}": it.read_bytes() for it in folder.glob("*.py")}
            stack.enter_context(mock.patch.multiple(source, of_training=own, in_use=source.digests))
        yield


class Board:
    """In place of TensorBoard's writer."""

    def __init__(self, *_, **__):
        self.file_writer = self

    def ignore(self, *_, **__):
        pass

    add_text = add_scalar = add_image = flush = close = ignore
