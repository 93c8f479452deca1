"""Tiny runs of a train.py in this process: of one step, or up to their first."""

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
from systems import SYSTEMS, tiny_data

SHORT = {"max_steps": 1, "save_every": 1, "workers": 0, "accumulation": 1}
NARROW = {
    "stereo": {"data.image_sizes": "[[64,32]]"},
    "mvdiff": {"model.block_out_channels": "[16,16]"},
}
TWO_STEPS = {"steps": 2}


class Started(BaseException):
    """Ends a run before its first step."""


def start(words: list[str]) -> SimpleNamespace:
    """Runs a command up to its first step. Returns its `output`, and the variables of `train`."""
    found = SimpleNamespace()

    def stop(*_):
        vars(found).update(sys._getframe(1).f_locals)
        raise Started

    train = import_module(f"{Path(words[0]).parent}.train")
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

    def first(self, name: str) -> Path:
        """A run after the first of TWO_STEPS, made once for all tests, which only read it."""
        make = lambda folder: self.train(name, TWO_STEPS, {"workspace": folder})
        return runs.once(self.factory, f"first_step_{name}", make)

    def copy_first(self, name: str) -> None:
        """Makes that run the test's own. TWO_STEPS resumes it."""
        shutil.copytree(self.first(name), self.workspace)
