"""Runs of the trivial trainer, and what they leave in their workspace."""

import json
from pathlib import Path

import pytest
import torch
import trivial

from common.weights import read_weights

WEIGHTS = {"a.pt": 1.0, "copy_of_a.pt": 1.0, "b.pt": -2.0, "c.pt": 0.5, "copy_of_c.pt": 0.5}


def weight_in(name) -> float:
    return read_weights(name)[0]["weight"].item()


def files_in(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def prepare(home: Path) -> None:
    """Weights to start from, and another run to continue."""
    for name, weight in WEIGHTS.items():
        torch.save({"model": {"weight": torch.full((1, 1), weight)}}, home / name)
    (home / "train.json").write_text("[3, 5, 4, 6]")
    trivial.train(home, {"data.root": "train.json", "workspace": "other"})


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    prepare(tmp_path)
    return tmp_path


@pytest.fixture
def train(home):
    """Runs a command: 4 samples, 8 steps, and a validation that is best at a weight of 2.5."""
    Path("val.json").write_text("[2, 3]")
    usual = {"data.root": "train.json", "val.root": "val.json", "workspace": "run", "epochs": 2}

    def command(gpus=1, kill_after=None, after_step=lambda _: None, real=(), ema=False, **options):
        options = {key.replace("__", "."): value for key, value in options.items()}
        return trivial.train(home, usual | options, gpus, kill_after, after_step, real, ema)

    return command


def table() -> dict:
    return json.loads(Path("run/progress.json").read_text())


def steps_in(folder: str) -> list[int]:
    return sorted(int(path.stem) for path in Path(folder, "checkpoint").glob("????????.pt"))


def refusal(train, **options) -> str:
    """The one line with which a command is refused. It must change no file."""
    before = files_in(Path())
    outcome = train(**options)
    assert outcome.refusal and "\n" not in outcome.refusal, outcome.output
    assert files_in(Path()) == before
    return outcome.refusal
