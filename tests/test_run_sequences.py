"""Random sequences of commands in one workspace. After each, what docs/training.md promises holds.

A failure names its seed and lists the commands; `play(seed, folder)` repeats it.
"""

import json
import random
import shutil
from pathlib import Path

import pytest
import torch
import trivial
from trivial import Outcome, error_of, rate_at, reference_error

from common.weights import read_weights

STARTS = {"a.pt": 1.0, "copy_of_a.pt": 1.0, "b.pt": -2.0, "c.pt": 0.5}
CHOICES = {
    "lr": [0.05, 0.3, 1.5],
    "epochs": [1, 2, 3],
    "max_steps": [None, None, 1, 3, 5],
    "checkpoint": ["latest", "latest", "none", "2", "4", "c.pt", "other", "other:2"],
    "init": [None, "a.pt", "copy_of_a.pt", "b.pt"],
    "batch_size": [1, 2],
    "accumulation": [1, 2],
    "total_batch_size": [None, None, 2],
    "val.root": [None, "val.json", "moved.json"],
    "val.keep": ["off", "elsewhere"],
    "val.keep_within": [0.001, 0.05, 100.0],
    "validate_every": [1, 2, 3],
    "patience": [0, 0, 1, 2],
    "keep_last": [1, 3],
}
TRAINING = ("lr", "epochs", "batch_size", "accumulation", "total_batch_size")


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
        self.options |= {"lr": 0.3, "epochs": 2, "validate_every": 2, "keep_last": 3}
        self.options |= {"val.root": "val.json", "val.keep_within": 0.05}
        for key in ("init", "val.keep", "patience", "max_steps", "accumulation"):
            self.options[key] = self.random.choice(CHOICES[key])

        self.weights: dict[int, float] = {}  # of the run's steps
        self.read: dict[int, int] = {0: 0}  # the position after each
        self.asked: dict[int, tuple] = {}  # what each was trained with
        self.epoch = 0  # its steps
        self.init = None
        self.named = None  # the last command that named a starting point, and was followed

    def change(self) -> None:
        choice = self.random.choice
        for key in self.random.choices([*CHOICES, *"lr epochs checkpoint".split() * 2], k=2):
            self.options[key] = choice(CHOICES[key])
        event = choice(["gpus", "samples", "labels", "held out", *[""] * 5])
        if event == "gpus":
            self.gpus = choice([1, 2, 3])
        elif event == "samples":
            self.targets = choice([self.targets[:-1] or [3.0], [*self.targets, 7.0, 2.0]])
        elif event == "labels":
            self.labels = [label + choice([-1.7, 2.3]) for label in self.labels]
        elif event == "held out":
            self.labels = [*self.labels, 9.0]

    def train(self, folder: Path, kill_after: int | None = None) -> Outcome:
        (self.home / "train.json").write_text(json.dumps(self.targets))
        for name in ("val.json", "moved.json"):
            (self.home / name).write_text(json.dumps(self.labels))
        options = self.options | {"data.root": "train.json", "workspace": folder}
        return trivial.train(self.home, options, self.gpus, kill_after)

    def turn(self) -> None:
        """One command. Sometimes it is killed, and then perhaps given again, as by a scheduler."""
        kill_after = self.random.choice([None, None, None, 1, 2, 3])
        again = kill_after and self.random.random() < 0.5
        copy = self.home / "copy"
        if again:
            shutil.rmtree(copy, ignore_errors=True)
            if self.folder.exists():
                shutil.copytree(self.folder, copy)
        outcome = self.command(kill_after)
        if again and outcome.was_killed:
            self.command(None, is_repeated=True)
            self.train(copy)
            assert weight_in(self.folder) == weight_in(copy)
            last = "checkpoint/latest.pt"
            assert weight_in(self.folder / last) == weight_in(copy / last)
            assert rows(self.folder / "metrics.jsonl") == rows(copy / "metrics.jsonl")
        elif not outcome.refusal and not outcome.was_killed and self.random.random() < 0.2:
            best = weight_in(self.folder)
            assert not self.command(None, is_repeated=True).weights
            assert weight_in(self.folder) == best

    def command(self, kill_after: int | None, is_repeated: bool = False) -> Outcome:
        before = files_in(self.folder)
        outcome = self.train(self.folder, kill_after)
        about = f"{self.gpus} GPUs, {len(self.targets)} samples, {self.labels}, kill {kill_after}"
        self.story += [f"{self.options}, {about}", outcome.output + outcome.refusal]
        if outcome.refusal:
            assert not is_repeated
            assert "\n" not in outcome.refusal and ": " in outcome.refusal
            assert files_in(self.folder) == before
            return outcome
        assert outcome.output.startswith(("new: ", "resume: ", "extend: "))
        self.check_start(outcome, is_repeated)
        self.check_steps(outcome)
        self.check_files(outcome, before)
        if not outcome.was_killed:
            self.check_scores(outcome)
        return outcome

    def check_start(self, outcome: Outcome, is_repeated: bool) -> None:
        options, step = self.options, outcome.first_step
        which = options["checkpoint"]
        command = (which, options["lr"], options["init"])
        if which != "latest" and command != self.named:
            assert step == {"2": 2, "4": 4, "other": 4, "other:2": 2}.get(which, 0)
        if is_repeated and any(old >= 2 for old in self.saved_steps):
            assert step == max(self.saved_steps)
        if outcome.action == "new" and not which.isdigit():
            self.weights, self.asked = {}, {}
            self.read = {step: step}
            self.epoch = 4 if step else max(1, len(self.targets) // outcome.stride)
            self.init = STARTS.get(options["init"])
            if not step:
                expected = STARTS.get(which, STARTS.get(options["init"], 0.0))
                assert outcome.first_weight == expected
        else:
            assert outcome.first_weight == self.weights[step]
            assert STARTS.get(options["init"], self.init) == self.init
        self.weights = {old: value for old, value in self.weights.items() if old < step}
        self.weights[step] = outcome.first_weight
        self.pending = command if which != "latest" else None

    def check_steps(self, outcome: Outcome) -> None:
        options = self.options
        asked = (*(options[key] for key in TRAINING), len(self.targets))
        length = options["epochs"] * self.epoch
        for step, rate in outcome.rates.items():
            assert rate == rate_at(step - 1, length, options["lr"])
            assert 0 <= outcome.positions[step] - self.read[step - 1] < outcome.stride
            self.read[step] = outcome.positions[step] + outcome.stride
            self.asked[step] = asked
        self.weights |= outcome.weights
        if outcome.was_killed:
            return
        last = max(self.weights)
        assert weight_in(self.folder / "checkpoint" / "latest.pt") == self.weights[last]
        if not outcome.weights:  # then the workspace holds what was asked for
            assert self.asked[last] == asked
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
        has_saved = max(self.saved_steps, default=-1) > outcome.first_step
        is_new = outcome.action == "new" and not self.options["checkpoint"].isdigit()
        if is_new or (has_saved and self.pending):
            self.named = self.pending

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
    for name, weight in STARTS.items():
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
    prepare(tmp_path)
    return tmp_path


@pytest.mark.parametrize("first", range(0, 200, 100))
def test_sequences_of_five_commands(first, home):
    for seed in range(first, first + 100):
        play(seed, home)


@pytest.mark.slow
@pytest.mark.parametrize("first", range(1000, 2000, 250))
def test_sequences_of_ten_commands(first, home):
    for seed in range(first, first + 250):
        play(seed, home, commands=10)
