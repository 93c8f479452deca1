"""Random sequences of commands in one workspace. After each, what docs/training.md promises holds.

A failure names its seed and lists the commands; `play(seed, folder)` repeats it.
"""

import json
import random
import shutil
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import runs
import torch
import trivial
from repetitions import long_only
from trivial import Outcome, error_of, rate_at, reference_error

from common import source
from common.scoring.results import is_out_of_patience
from common.weights import read_weights

WEIGHTS = {"a.pt": 1.0, "copy_of_a.pt": 1.0, "b.pt": -2.0, "c.pt": 0.5, "copy_of_c.pt": 0.5}
STARTS = WEIGHTS | {"./a.pt": 1.0, "./c.pt": 0.5}
# Values of `checkpoint` that mean the same
SAME = {"./c.pt": "c.pt", "copy_of_c.pt": "c.pt", "./other": "other"}
CHOICES = {  # None: the option is left out
    "lr": [None, 0.05, 0.3, 1.5],
    "epochs": [1, 2, 3],
    "max_steps": [None, None, 1, 3, 5],
    "checkpoint": [*"latest latest latest none none 2 4 c.pt other other:2".split(), *SAME],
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


@dataclass(frozen=True)
class Asked:
    """The training options of a command."""

    lr: float = 0.3
    epochs: int = 1
    batch_size: int = 1
    split: tuple = (1, None)  # accumulation, total_batch_size
    root: Path = Path("train.json")
    init: float | None = None  # the weight in that file


@dataclass(frozen=True)
class Training:
    """A run as of one of its steps."""

    asked: Asked = Asked()  # by the command that made the step
    first: Asked = Asked()  # by the one that began the run, or took it back
    start: str = "latest"  # what that one named
    init: float | None = None
    total: int = 1  # batch size
    samples: int = 4
    epoch: int = 4  # its steps


@dataclass(frozen=True)
class Expected:
    """What the manual's table says about a command."""

    action: str  # "either": it may be refused or followed
    step: int = 0
    training: Training = Training()
    is_own: bool = False  # it starts from a checkpoint of the workspace


def weight_in(name) -> float:
    return read_weights(name)[0]["weight"].item()


def files_in(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def weight_files(files: dict[Path, bytes], folder: Path | None = None) -> set[bytes]:
    chosen = [path for path in files if path.suffix == ".pt" and path.name != "latest.pt"]
    return {files[path] for path in chosen if folder in (None, path.parent)}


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
        (home / "default.yaml").write_text(trivial.DEFAULTS)

        self.weights: dict[int, float] = {}  # of the run's steps
        self.read: dict[int, int] = {0: 0}  # the position after each
        self.trainings: dict[int, Training] = {}  # the run as of each
        self.saved_steps: list[int] = []

    def change(self) -> None:
        choice = self.random.choice
        for key in self.random.choices([*CHOICES, *"lr epochs checkpoint".split() * 2], k=2):
            self.options[key] = choice(CHOICES[key])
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
            with open(self.home / "default.yaml", "a") as file:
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
            assert rows(self.folder / "metrics.jsonl") == rows(copy / "metrics.jsonl")
        elif not outcome.refusal and not outcome.was_killed and self.random.random() < 0.3:
            best = weight_in(self.folder)
            assert not self.command(None, is_repeated=True, own_config=own_config).weights
            assert weight_in(self.folder) == best

    # ------------------------------------------------------------------------------ the table

    def asked(self) -> Asked:
        options = self.options
        split = (options["accumulation"] or 1, options["total_batch_size"])
        root, init = Path(options["data.root"]), STARTS.get(options["init"])
        lr = options["lr"] or 0.3
        return Asked(lr, options["epochs"], options["batch_size"], split, root, init)

    def total(self, before: Training | None) -> int:
        """The total batch size: as before, unless the command asks for another."""
        asked = self.asked()
        accumulation, total = asked.split
        if before and asked.split == before.asked.split:
            return before.total
        return total or asked.batch_size * accumulation * self.gpus

    def continues(self, which: str, step: int) -> bool:
        """Whether the command takes the newest checkpoint, which is of this step."""
        asked, run = self.asked(), self.trainings[step]
        if which not in ("latest", run.start):
            return False
        if step == 0:
            return asked == run.first
        has_same_init = asked.init == (run.first.init if asked.init is None else run.init)
        has_same_total = asked.split == run.first.split or self.total(run) == run.total
        is_same = asked.lr == run.first.lr and has_same_init and has_same_total
        return which == "latest" or (is_same and asked.epochs >= run.first.epochs)

    def expect(self) -> Expected:
        options, asked = self.options, self.asked()
        which = SAME.get(options["checkpoint"], options["checkpoint"])
        newest = max(self.saved_steps, default=None)
        if options["total_batch_size"]:
            accumulation, rest = divmod(options["total_batch_size"], asked.batch_size * self.gpus)
            if rest or options["accumulation"] not in (None, accumulation):
                return Expected("refuse")

        continues = newest is not None and self.continues(which, newest)
        step = newest if continues else {"2": 2, "4": 4, "other": 4, "other:2": 2}.get(which, 0)
        is_own = continues or which.isdigit()
        if is_own and step not in self.saved_steps:
            return Expected("refuse")
        before = self.trainings[step] if is_own else Training()
        total = self.total(before if step else None)
        epoch = before.epoch if step else max(1, len(self.targets) // total)
        init = before.init if is_own else asked.init
        now = Training(asked, asked, which, init, total, len(self.targets), epoch)
        if continues:
            now = replace(now, first=before.first, start=before.start)
        return Expected(self.action(before, now, step, is_own), step, now, is_own)

    def action(self, before: Training, now: Training, step: int, is_own: bool) -> str:
        options, asked = self.options, now.asked
        last_step = min(asked.epochs * now.epoch, options["max_steps"] or 99)
        if is_own and asked.init not in (None, before.init):
            return "refuse"
        if is_own and options["init"] == "null" and before.init is not None:
            # Going back without `init` makes the run forget that it had one
            return "either" if before.first.init is None else "refuse"
        if not is_own or step < max(self.saved_steps):
            return "new" if step < last_step else "refuse"

        is_same = replace(asked, split=(), init=None) == replace(before.asked, split=(), init=None)
        is_same = is_same and now.samples == before.samples
        is_same = is_same and (now.total == before.total or step == 0)
        ended = is_out_of_patience(self.folder / "progress.json", options["patience"], step)
        if step < last_step and not ended:
            return "resume" if is_same else "extend"
        drops_init = asked.init is None and before.asked.init is not None
        return "resume" if is_same and not drops_init else "refuse"

    # ------------------------------------------------------------------------------ the checks

    def command(self, kill_after: int | None, is_repeated=False, own_config=False) -> Outcome:
        before = files_in(self.folder)
        expected = self.expect()
        outcome = self.train(self.folder, kill_after, own_config)
        about = f"{self.gpus} GPUs, {len(self.targets)} samples, {self.labels}, kill {kill_after}"
        words = "its own config.yaml" if own_config else self.options
        self.story += [f"{words}, {about}", outcome.output + outcome.refusal]
        assert expected.action in ("either", "refuse" if outcome.refusal else outcome.action)
        if outcome.refusal:
            assert not is_repeated
            assert "\n" not in outcome.refusal and ": " in outcome.refusal
            assert files_in(self.folder) == before
            return outcome
        plain_start = f"\nnew: starting a new run in {self.folder}\n"  # which is not printed
        if outcome.action != "new" or plain_start not in runs.log_of(self.folder):
            assert outcome.output.startswith(f"{outcome.action}: ")
        self.check_start(outcome, expected, is_repeated)
        self.check_steps(outcome, expected.training)
        self.check_files(outcome, before)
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
                assert outcome.first_weight == STARTS.get(training.start, training.init or 0.0)
        self.weights = {old: value for old, value in self.weights.items() if old < step}
        self.weights[step] = outcome.first_weight

    def check_steps(self, outcome: Outcome, training: Training) -> None:
        options = self.options
        length = options["epochs"] * training.epoch
        batch = options["batch_size"] * self.gpus
        assert outcome.stride == batch * max(1, round(training.total / batch))
        for step, rate in outcome.rates.items():
            assert rate == rate_at(step - 1, length, training.asked.lr)
            assert 0 <= outcome.positions[step] - self.read[step - 1] < outcome.stride
            self.read[step] = outcome.positions[step] + outcome.stride
            self.trainings[step] = training
        self.weights |= outcome.weights
        if outcome.was_killed:
            return
        last = max(self.weights)
        assert weight_in(self.folder / "checkpoint" / "latest.pt") == self.weights[last]
        assert outcome.weights or outcome.action == "resume"  # no change is ignored
        if not options["patience"]:
            assert last >= min(length, options["max_steps"] or length)

    def check_files(self, outcome: Outcome, before: dict[Path, bytes]) -> None:
        folder = self.folder / "checkpoint"
        self.saved_steps = [int(path.stem) for path in folder.glob(8 * "[0-9]" + ".pt")]
        for step in self.saved_steps:
            assert weight_in(folder / f"{step:08d}.pt") == self.weights[step]
        logged = [row for row in rows(self.folder / "metrics.jsonl") if "weight" in row]
        assert all(row["weight"] == self.weights[row["step"]] for row in logged)
        if outcome.action == "new":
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


def rows(path: Path) -> list[dict]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def prepare(home: Path) -> None:
    """Weights to start from, and another run to continue."""
    for name, weight in WEIGHTS.items():
        torch.save({"model": {"weight": torch.full((1, 1), weight)}}, home / name)
    (home / "train.json").write_text("[3, 5, 4, 6]")
    trivial.train(home, {"data.root": "train.json", "workspace": "other"})


def play(seed: int, home: Path, commands: int = 5) -> None:
    player = Player(seed, home)
    shutil.rmtree(player.folder, ignore_errors=True)
    try:
        for _ in range(commands):
            player.turn()
            player.change()
    except Exception as error:
        raise AssertionError("\n".join(player.story)) from error


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    # To read and pack the real code would double the time of a command
    monkeypatch.setattr(source, "of_scripts", lambda _: {"train.py": b""})
    prepare(tmp_path)
    return tmp_path


@pytest.mark.expensive
@pytest.mark.parametrize("first", [75, 100, *long_only(0, 25, 50, 125, 150, 175)])
def test_sequences_of_five_commands(first, home):
    for seed in range(first, first + 25):
        play(seed, home)


@pytest.mark.slow
@pytest.mark.parametrize("first", range(1000, 2000, 250))
def test_sequences_of_ten_commands(first, home):
    for seed in range(first, first + 250):
        play(seed, home, commands=10)
