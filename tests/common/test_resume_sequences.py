"""Random sequences of commands in one workspace. After each, the rules of common/resume.py hold.

A failure names its seed and lists the commands; `play(seed, folder)` repeats it.
"""

import json
import random
import shutil
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import trivial
from labs import rows
from repetitions import long_only
from trivial import Outcome, error_of, rate_at, reference_error
from trivial_runs import WEIGHTS, files_in, weight_in
from trivial_runs import home as home

from common.weights import read_weights

STARTS = WEIGHTS | {"./a.pt": 1.0, "./c.pt": 0.5}
# Values of `checkpoint` that mean the same
SAME = {"./c.pt": "c.pt", "./other": "other"}
CHOICES = {  # None: the option is left out
    "lr": [None, 0.05, 0.3, 1.5],
    "epochs": [1, 2, 3],
    "max_steps": [None, None, 1, 3, 5],
    "checkpoint": [*"latest latest latest latest none none 2 4 c.pt other other:2".split(), *SAME],
    "init": [None, None, "null", "a.pt", "./a.pt", "copy_of_a.pt", "b.pt"],
    "data.root": ["train.json", "./train.json", "staged.json"],
    "batch_size": [1, 2],
    "accumulation": [None, 2],
    "total_batch_size": [None, None, 2],
    "val.root": [None, "val.json", "moved.json"],
    "val.keep": ["off", "elsewhere"],
    "val.keep_within": [0.001, 0.05, 100.0],
    "validate_every": [1, 2, 3],
    "patience": [0, 0, 1, 2],
    "keep_last": [1, 3],
}
# The options that change the trained weights, and their defaults
TRAINING = {"lr": 0.3, "epochs": 1, "batch_size": 1, "accumulation": 1, "total_batch_size": None}
TRAINING |= {"data.root": "train.json", "init": None}
CURVES = {"weight", "val/error"}
SAME_RUN = {"epochs", "batch_size", "data.root"}  # a change of these starts no run over


@dataclass(frozen=True)
class Training:
    """A run as of one of its steps. The defaults are those of the run in other/."""

    asked: dict = field(default_factory=TRAINING.copy)
    start: str = "latest"  # the `checkpoint` that began the run, or took it back
    total: int = 1  # batch size
    accumulation: int = 1  # with which that was reached
    samples: int = 4
    epoch: int = 4  # its steps


@dataclass(frozen=True)
class Expected:
    """What the rules say about a command."""

    action: str  # refuse | follow | either
    step: int = 0
    training: Training = field(default_factory=Training)
    is_own: bool = False  # it starts from a checkpoint of the workspace
    has_changes: bool = False  # of the run that it continues


def weight_files(files: dict[Path, bytes]) -> set[bytes]:
    return {files[path] for path in files if path.suffix == ".pt" and path.name != "latest.pt"}


class Player:
    """A user, who also keeps an account of what the workspace's run should be."""

    def __init__(self, seed: int, home: Path):
        self.random = random.Random(seed)
        self.home = home
        self.folder = home / "run"
        self.story = [f"seed {seed}"]
        self.targets = [3.0, 5.0, 4.0, 6.0]
        self.labels = [2.0, 3.0]
        self.gpus = 1
        self.options = {key: values[0] for key, values in CHOICES.items()}
        self.options |= {"epochs": 2, "validate_every": 2, "keep_last": 3}
        self.options |= {"val.root": "val.json", "val.keep_within": 0.05}
        for key in ("init", "val.keep", "patience", "max_steps", "accumulation", "lr"):
            self.options[key] = self.random.choice(CHOICES[key])
        self.options["checkpoint"] = self.random.choice(["latest", "latest", "none", "c.pt"])
        if self.options["checkpoint"] in STARTS:
            self.options["init"] = None
        trivial.defaults_of(home).write_text(trivial.DEFAULTS)

        self.weights: dict[int, float] = {}  # of the run's steps
        self.read: dict[int, int] = {0: 0}  # the position after each
        self.trainings: dict[int, Training] = {}  # the run as of each
        self.saved_steps: list[int] = []

    def change(self) -> None:
        choice = self.random.choice
        for key in self.random.choices([*CHOICES, *"lr epochs checkpoint".split() * 2], k=2):
            self.options[key] = choice(CHOICES[key])
        if self.options["checkpoint"] in STARTS:  # which takes the place of `init`
            self.options["init"] = None
        event = choice(["gpus", "samples", "labels", "held out", "new option", *[""] * 4])
        if event == "gpus":
            self.gpus = choice([1, 2, 3])
        elif event == "samples":
            self.targets = choice([self.targets[:-1] or [3.0], [*self.targets, 7.0, 2.0]])
        elif event == "labels":
            self.labels = [label + choice([-1.7, 2.3]) for label in self.labels]
        elif event == "held out":
            self.labels = [*self.labels, 9.0]
        elif event == "new option":
            with open(trivial.defaults_of(self.home), "a") as file:
                file.write(f"option_{len(self.story)}: 0\n")
            self.story.append("default.yaml has a new option")

    def train(self, folder: Path, kill_after: int | None = None, own_config=False) -> Outcome:
        for name in ("train.json", "staged.json"):
            (self.home / name).write_text(json.dumps(self.targets))
        for name in ("val.json", "moved.json"):
            (self.home / name).write_text(json.dumps(self.labels))
        options = self.options | {"workspace": folder}
        if own_config:
            options = {"config": folder / "config.yaml"}
        return trivial.train(self.home, options, self.gpus, kill_after)

    def turn(self) -> None:
        """One command. Sometimes it is killed, and then perhaps given again, as by a scheduler."""
        kill_after = self.random.choice([None, None, None, None, 0, 0, 1, 2, 3])
        again = kill_after is not None and self.random.random() < 0.5
        copy = self.home / "copy"
        if again:
            shutil.rmtree(copy, ignore_errors=True)
            if self.folder.exists():
                shutil.copytree(self.folder, copy)
        outcome = self.command(kill_after)
        has_saved = max(self.saved_steps, default=0) > outcome.first_step
        own_config = has_saved and self.random.random() < 0.5
        if again and outcome.was_killed:
            self.command(None, is_repeated=True, own_config=own_config)
            self.train(copy)
            assert weight_in(self.folder) == weight_in(copy)
            last = "checkpoint/latest.pt"
            assert weight_in(self.folder / last) == weight_in(copy / last)
            assert curves(self.folder) == curves(copy)
        elif not outcome.refusal and not outcome.was_killed and self.random.random() < 0.3:
            best = weight_in(self.folder)
            assert not self.command(None, is_repeated=True, own_config=own_config).weights
            assert weight_in(self.folder) == best

    # ------------------------------------------------------------------------------ the rules

    def asked(self) -> dict:
        asked = {key: self.options[key] or default for key, default in TRAINING.items()}
        for key in ("init", "data.root"):
            asked[key] = None if asked[key] in (None, "null") else asked[key].removeprefix("./")
        return asked

    def changes(self, run: Training) -> set[str]:
        asked = self.asked()
        changed = {key for key in asked if asked[key] != run.asked[key]}
        total = asked["accumulation"] * asked["batch_size"] * self.gpus
        if asked["accumulation"] == run.accumulation or total == run.total:
            changed.discard("accumulation")
        return changed

    def continues(self, which: str, step: int) -> bool:
        """Whether the command takes the newest checkpoint, which is of this step."""
        run = self.trainings[step]
        if which not in ("latest", run.start):
            return False
        if step == 0:
            return not self.changes(run)
        return which == "latest" or self.changes(run) <= SAME_RUN

    def expect(self) -> Expected:
        options, asked = self.options, self.asked()
        which = SAME.get(options["checkpoint"], options["checkpoint"])
        newest = max(self.saved_steps, default=None)
        continues = newest is not None and self.continues(which, newest)
        step = newest if continues else {"2": 2, "4": 4, "other": 4, "other:2": 2}.get(which, 0)
        is_own = continues or which.isdigit()
        if is_own and step not in self.saved_steps:
            return Expected("refuse")
        before = self.trainings[step] if is_own else Training() if step else None
        changes = self.changes(before) if before else set()
        if "init" in changes or any(options[key] is None for key in changes):
            return Expected("refuse")

        at_once = asked["batch_size"] * self.gpus
        kept = before.total if before and "accumulation" not in changes else None
        total = asked["total_batch_size"] or kept or at_once * asked["accumulation"]
        accumulation, rest = divmod(total, at_once)
        if rest or (not kept and options["accumulation"] not in (None, accumulation)):
            return Expected("refuse")

        if before:
            asked = before.asked | {key: asked[key] for key in changes}
        start = before.start if continues else which
        epoch = before.epoch if before else max(1, len(self.targets) // total)
        now = Training(asked, start, total, accumulation, len(self.targets), epoch)
        has_changes = bool(changes) or (before is not None and before.samples != now.samples)
        action = "follow"
        if step >= min(asked["epochs"] * epoch, options["max_steps"] or 99):
            action = "follow" if is_own and not has_changes else "refuse"
        elif is_own and has_changes and options["patience"]:  # which may have ended it
            action = "either"
        return Expected(action, step, now, is_own, has_changes)

    # ------------------------------------------------------------------------------ the checks

    def command(self, kill_after: int | None, is_repeated=False, own_config=False) -> Outcome:
        before = files_in(self.folder)
        expected = self.expect()
        outcome = self.train(self.folder, kill_after, own_config)
        about = f"{self.gpus} GPUs, {len(self.targets)} samples, {self.labels}, kill {kill_after}"
        words = "its own config.yaml" if own_config else self.options
        self.story += [f"{words}, {about}", outcome.output + outcome.refusal + outcome.failure]
        assert not outcome.failure
        assert expected.action in ("either", "refuse" if outcome.refusal else "follow")
        if outcome.refusal:
            assert not is_repeated
            assert "\n" not in outcome.refusal and ": " in outcome.refusal
            assert files_in(self.folder) == before
            return outcome
        self.check_start(outcome, expected, is_repeated)
        self.check_steps(outcome, expected)
        self.check_files(expected, before)
        if not outcome.was_killed:
            self.check_scores(outcome)
        return outcome

    def check_start(self, outcome: Outcome, expected: Expected, is_repeated: bool) -> None:
        step, training = outcome.first_step, expected.training
        assert step == expected.step
        if is_repeated and any(old >= 2 for old in self.saved_steps):
            assert step == max(self.saved_steps)
        if expected.is_own:
            assert outcome.first_weight == self.weights[step]
        else:
            self.weights, self.trainings = {}, {step: training}
            self.read = {step: step}
            if not step:
                name = training.start if training.start in STARTS else training.asked["init"]
                assert outcome.first_weight == STARTS.get(name, 0.0)
        self.weights = {old: value for old, value in self.weights.items() if old < step}
        self.weights[step] = outcome.first_weight

    def check_steps(self, outcome: Outcome, expected: Expected) -> None:
        options, training = self.options, expected.training
        length = options["epochs"] * training.epoch
        assert outcome.stride == training.total
        for step, rate in outcome.rates.items():
            assert rate == rate_at(step - 1, length, training.asked["lr"])
            assert 0 <= outcome.positions[step] - self.read[step - 1] < outcome.stride
            self.read[step] = outcome.positions[step] + outcome.stride
            self.trainings[step] = training
        self.weights |= outcome.weights
        if outcome.was_killed:
            return
        last = max(self.weights)
        assert weight_in(self.folder / "checkpoint" / "latest.pt") == self.weights[last]
        assert outcome.weights or not expected.has_changes  # no change is ignored
        if not options["patience"]:
            assert last >= min(length, options["max_steps"] or length)

    def check_files(self, expected: Expected, before: dict) -> None:
        folder = self.folder / "checkpoint"
        self.saved_steps = [int(path.stem) for path in folder.glob(8 * "[0-9]" + ".pt")]
        for step in self.saved_steps:
            assert weight_in(folder / f"{step:08d}.pt") == self.weights[step]
        logged = [row for row in rows(self.folder / "metrics.jsonl") if "weight" in row]
        assert all(row["weight"] == self.weights[row["step"]] for row in logged)
        if not expected.is_own:
            assert weight_files(before) <= weight_files(files_in(self.folder))

    def check_scores(self, outcome: Outcome) -> None:
        given = weight_in(self.folder)
        if not self.options["val.root"]:
            assert given == self.weights[max(self.weights)] or not outcome.weights
            return
        table = json.loads((self.folder / "progress.json").read_text())
        for key, row in table["scores"].items():
            if key.isdigit():
                weight = self.weights[int(key)]
                assert row["own"]["error"] == pytest.approx(error_of(weight, self.labels), rel=2e-3)
        best = table["scores"][str(table["best"])]
        assert given == weight_in(self.folder / "checkpoint" / "best.pt")
        assert best["own"]["error"] == pytest.approx(error_of(given, self.labels), rel=2e-3)
        about = read_weights(self.folder)[1]
        assert (about.get("share") or about["step"]) == table["best"]

        last = table["scores"][str(max(self.weights))]
        allowed = 1 + self.options["val.keep_within"]
        if "reference" in best and "0" in table["scores"]:
            limit = allowed * reference_error(self.weights[0])
            assert reference_error(given) <= limit * (1 + 1e-9)
            if last["reference"]["error"] > limit:
                return
        assert best["own"]["error"] <= last["own"]["error"]


def curves(folder: Path) -> list[tuple]:
    """The logged weights and scores."""
    logged = rows(folder / "metrics.jsonl")
    return [(row["step"], key, row[key]) for row in logged for key in row.keys() & CURVES]


def play(seed: int, home: Path, commands: int = 5) -> None:
    player = Player(seed, home)
    shutil.rmtree(player.folder, ignore_errors=True)
    try:
        for _ in range(commands):
            player.turn()
            player.change()
    except Exception as error:
        raise AssertionError("\n".join(player.story)) from error


@pytest.mark.expensive
@pytest.mark.parametrize("first", [100, *long_only(0, 25, 50, 75, 125, 150, 175)])
def test_sequences_of_five_commands(first, home):
    for seed in range(first, first + 25):
        play(seed, home)


@pytest.mark.parametrize("seed", [1317, 1915])
def test_a_changed_run_trains_although_new_scores_use_up_its_patience(seed, home):
    play(seed, home, commands=10)


@pytest.mark.slow
@pytest.mark.parametrize("first", range(1000, 2000, 250))
def test_sequences_of_ten_commands(first, home):
    for seed in range(first, first + 250):
        play(seed, home, commands=10)
