"""Tiny runs of a trainer in real processes, with the faults of faults.py."""

import json
import shutil
from pathlib import Path

import forks
import pytest
from edits import each, same_state
from runs import checkpoint, difference, metrics, once
from systems import SYSTEMS, tiny_data

from common.checkpoint import load_newest

STEPS = 4
SHORT = {"steps": 8, "max_steps": STEPS, "save_every": 1, "workers": 0}
OWN = ("loss/", "train/", "metric/", "val/")  # what does not depend on the clock
SCALE = 1024
# As in every fp16 run: the loss is scaled, and the gradient of a step, here the second, overflows
FP16 = {"scaler": SCALE, "gradient": {"steps": [1], "rank": 0}}
RANDOM = {"lbm": {"data.augment": "true"}}  # the other trainers augment by default
shared = each("pi3", repeated=())  # for what is the same code in all five


class Lab:
    """Runs of one system in one folder. A step has two batches, or one on each of three ranks."""

    def __init__(self, name: str, folder: Path, data: Path):
        self.system, self.folder, self.data = SYSTEMS[name], folder, data
        self.started = 0

    def words(self, workspace: str, *options: dict, ranks: int = 1, data=None) -> list[str]:
        size = self.system.one if ranks == 1 else self.system.two
        usual = SHORT | size | RANDOM.get(self.system.name, {})
        return self.system.words(data or self.data, self.folder / workspace, usual, *options)

    def start(self, workspace: str, *options: dict, ranks=1, restarts=0, data=None, **faults):
        self.started += 1
        return forks.start(
            *self.words(workspace, *options, ranks=ranks, data=data),
            ranks=ranks if ranks > 1 else 0,
            restarts=restarts,
            output=self.folder / f"output_{self.started}",
            faults=faults,
        )

    def run(self, workspace: str, *options: dict, code: int | None = 0, **how) -> str:
        return self.start(workspace, *options, **how).end(code, timeout=300)

    def newest(self, workspace: str) -> int:
        """The step that a run in this workspace would go on from; every file of it is whole."""
        return load_newest(self.folder / workspace / "checkpoint", pytest.fail).get("step", 0)

    def assert_same_end(self, workspace: str, other: Path) -> None:
        """The last checkpoint, the best weights and every logged value are bit-identical."""
        mine = self.folder / workspace
        same_state(mine, other, STEPS)
        if self.system.ema:
            assert difference(*(checkpoint(run, STEPS, "ema") for run in (mine, other))) == []
        assert logged(mine) == logged(other) and len(logged(mine)[STEPS]) >= 6
        assert progress(mine) == progress(other)
        assert not list(mine.glob("earlier_*"))


@pytest.fixture
def lab(name, tmp_path, tmp_path_factory):
    """A folder for the runs of one test; their checkpoints do not stay behind."""
    yield Lab(name, tmp_path, tiny_data(tmp_path_factory, name))
    shutil.rmtree(tmp_path)


@pytest.fixture
def straight(name, lab, tmp_path_factory):
    """straight(ranks): the workspace of an uninterrupted run with FP16, validated at steps 2 and 4.

    It also has the files `samples` and `trace` of faults.py. Made once for all test processes.
    """

    def of(ranks: int = 1) -> Path:
        def make(folder):
            observers = {file: str(folder / file) for file in ("samples", "trace")}
            Lab(name, folder, lab.data).run(
                ".", lab.system.validate, ranks=ranks, **FP16, **observers
            )

        return once(tmp_path_factory, f"straight_{name}_{ranks}", make)

    return of


def logged(folder: Path) -> dict[int, dict]:
    """{step: the values that do not depend on the clock}."""
    own = lambda row: {k: v for k, v in row.items() if k.startswith(OWN) and "fps" not in k}
    return {step: own(row) for step, row in metrics(folder).items()}


def curve(folder: Path, tag: str) -> dict[int, float]:
    return {step: row[tag] for step, row in metrics(folder).items() if tag in row}


def progress(folder: Path) -> dict:
    """The best step, and the scores of all validations."""
    content = json.loads((folder / "progress.json").read_text())
    return {key: content[key] for key in ("best", "scores")}


def rows(path: Path) -> list:
    return [json.loads(line) for line in path.read_text().splitlines()]


def samples(folder: Path) -> set[tuple[str, str]]:
    """(position, digest) of all samples that a run has read."""
    return set(map(tuple, rows(folder / "samples")))


def moved(folder: Path, first: int, second: int, part: str = "") -> list[str]:
    """The weights and batch statistics that differ between two steps."""
    places = difference(*(checkpoint(folder, step, part)["model"] for step in (first, second)))
    return [place for place in places if "num_batches_tracked" not in place]  # nothing reads it
