"""Tiny runs of a train.py in this process: of one step, or up to their first."""

import inspect
import io
import shutil
import sys
from contextlib import redirect_stderr, redirect_stdout
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import runs
import yaml
from fine_tunings import fine_tune
from systems import SYSTEMS, tiny_data

SHORT = {"max_steps": 1, "save_every": 1, "workers": 0, "accumulation": 1}
NARROW = {
    "stereo": {"data.image_sizes": "[[64,32]]"},
    "mvdiff": {"model.block_out_channels": "[16,16]"},
}
TWO_STEPS = {"steps": 2}
# Bookkeeping that takes longer than a step, with what it returns instead
SKIPPED = {
    "common.source.record": None,
    "common.source.of_training": {},
    "common.source.describe": [],
}


def parse(name: str, *words):
    """The options that a train.py takes from its command line."""
    return import_module(f"{name}.train").parse(list(map(str, words)))


class Started(BaseException):
    """Ends a run that has come far enough, past its handlers of errors."""


def start(words: list[str]) -> SimpleNamespace:
    """Runs a command up to its first step. Returns its `output`, the variables of `train`, and the
    `arguments` of `train_step` by name.
    """
    found = SimpleNamespace()
    train = import_module(f"{Path(words[0]).parent}.train")
    signature = inspect.signature(train.train_step)

    def stop(*arguments):
        vars(found).update(sys._getframe(1).f_locals)
        found.arguments = signature.bind(*arguments).arguments
        raise Started

    output = io.StringIO()
    with redirect_stdout(output), redirect_stderr(output):
        with mock.patch.object(train, "train_step", stop), pytest.raises(Started):
            runs.call(train.main, *words[1:])
    found.output = output.getvalue()
    return found


class Tiny:
    """Runs in tmp_path/run, unless an option names a workspace. Later options win."""

    def __init__(self, tmp_path: Path, tmp_path_factory):
        self.workspace = tmp_path / "run"
        self.factory = tmp_path_factory

    def data(self, name: str) -> Path:
        return tiny_data(self.factory, name)

    def words(self, name: str, *options: dict) -> list[str]:
        narrow = NARROW.get(name, {})
        return SYSTEMS[name].words(self.data(name), self.workspace, SHORT, narrow, *options)

    def train(self, name: str, *options: dict, code: int = 0) -> str:
        """The output of a run of one step."""
        return runs.script(*self.words(name, *options), code=code)

    def start(self, name: str, *options: dict) -> str:
        """The output of a run up to its first step."""
        return start(self.words(name, *options)).output

    def start_fine_tuning(self, name: str, *words, init="small") -> Path:
        """The workspace of a new run of own.yaml, which has ended before its first step."""
        workspace = self.factory.mktemp("run")
        with mock.patch("common.dist.seed_step", side_effect=Started), pytest.raises(Started):
            fine_tune(self.factory, name, workspace, *words, init=init)
        return workspace

    def first(self, name: str) -> Path:
        """A run after the first of TWO_STEPS, made once for all tests, which only read it."""
        make = lambda folder: self.train(name, TWO_STEPS, {"workspace": folder})
        return runs.once(self.factory, f"first_step_{name}", make)

    def copy_first(self, name: str) -> None:
        """Makes that run the test's own. TWO_STEPS resumes it."""
        shutil.copytree(self.first(name), self.workspace)


@pytest.fixture
def tiny(tmp_path, tmp_path_factory):
    return Tiny(tmp_path, tmp_path_factory)


@pytest.fixture
def command(tmp_path, tmp_path_factory, monkeypatch):
    """Returns the words of a tiny run. file: the content of a config file after tiny.yaml."""
    monkeypatch.chdir(runs.ROOT)
    for target, value in SKIPPED.items():
        monkeypatch.setattr(target, lambda *_, value=value: value)

    def words(name: str, options: dict, file: dict | None = None) -> list[str]:
        data = tiny_data(tmp_path_factory, name)
        found = SYSTEMS[name].words(data, tmp_path / "run", {"workers": 0}, options)
        if file:
            (tmp_path / "theirs.yaml").write_text(yaml.safe_dump(file))
            found[3:3] = ["--config", str(tmp_path / "theirs.yaml")]
        return [word for word in found if not word.endswith("=None")]

    return words
