"""Random sequences of changes to the sources, with interrupted and complete conversions.

After each conversion, training reads the samples of the sources or a warning says why not, and no
sample that was ever trained on is held out without a warning. No finished sample is lost: it is in
the set, or set aside.
A source has two frames, or four until an excerpt is cut from it. An image's colour tells its source
and frame, and the labels tell how often they have been changed.
SEQUENCES=100 tries more seeds.
"""

import os
import random
import shutil
from itertools import count, product
from unittest import mock

import pytest
from changing_sources import FRAMES, Recordings
from sources import skip_label_checks
from systems import NAMES

from common.files.outputs import Outputs
from common.tools.convert import Sources

pytestmark = pytest.mark.expensive

ROUNDS = 6
LONG = 0, 1, 2, 3


class Changing(Recordings):
    """Three recordings, and the changes that a user makes to them."""

    def __init__(self, system, home, seed, frames=FRAMES):
        super().__init__(system, home, frames)
        self.random = random.Random(seed)
        self.numbers = count()
        for _ in range(3):
            self.add()

    def new_name(self):
        """Few, so that the name of a removed source returns."""
        return self.random.choice([it for it in "abcdefghijkl" if it not in self.sources])

    def pick(self):
        return self.random.choice(sorted(self.sources))

    def add(self):
        self.put(next(self.numbers), 0, self.new_name())

    def remove(self):
        if len(self.sources) > 3:
            name = self.pick()
            shutil.rmtree(self.home / "sources" / name)
            self.removed.append(self.sources.pop(name))

    def restore(self):
        if self.removed:
            self.put(*self.removed.pop(), self.new_name())

    def rename(self):
        self.move(self.pick(), self.new_name())

    def relabel(self):
        name = self.pick()
        source, version = self.sources[name]
        self.put(source, version + 1, name)

    def shorten(self, is_renamed=False):
        """Replace a source by one of its halves."""
        name = self.pick()
        source, version = self.sources[name]
        if self.frames[source] == LONG:
            shutil.rmtree(self.home / "sources" / name)
            self.frames[source] = self.random.choice([LONG[:2], LONG[2:]])
            self.put(source, version, self.new_name() if is_renamed else name)
            if is_renamed:
                del self.sources[name]

    def excerpt(self):
        self.shorten(is_renamed=True)

    def change_val(self):
        self.val = [it for it in self.vals if it not in self.val]

    def reuse_name(self):
        name = self.pick()
        shutil.rmtree(self.home / "sources" / name)
        self.removed.append(self.sources[name])
        self.put(next(self.numbers), 0, name)

    def away_and_back(self):
        name = self.pick()
        away = (self.home / "sources" / name).rename(self.home / "away")
        self.removed.append(self.sources.pop(name))
        if "change_val" not in self.history:  # --val 2 may leave nothing to train on
            self.check(self.convert())
        away.rename(self.home / "sources" / name)
        self.sources[name] = self.removed.pop()

    def empty_output(self):
        for path in (self.home / "set").glob("[!.]*"):
            (shutil.rmtree if path.is_dir() else os.unlink)(path)
        self.finished.clear()
        self.converted.clear()

    def forget_val(self):
        """And press Ctrl-C before the first sample."""
        with (
            mock.patch.object(self, "val", []),
            mock.patch.object(Sources, "is_current", side_effect=KeyboardInterrupt),
            mock.patch.object(Outputs, "resuming", side_effect=KeyboardInterrupt),
        ):
            assert self.convert() is None

    def convert_twice(self):
        """A second command starts while the first is at work."""
        converting = Sources.converting

        def with_second_command(sources):
            if child := os.fork():
                assert os.waitpid(child, 0)[1] == 0, self.history
                return converting(sources)
            code = 1
            try:
                Sources.converting = lambda _: os._exit(1)
                self.convert()
            except ValueError as error:
                code = "being written by another command" not in str(error)
            finally:
                os._exit(code)

        with mock.patch.object(Sources, "converting", with_second_command):
            self.check(self.convert())


def play(recordings, changes, check):
    check(recordings.convert())
    for _ in range(ROUNDS):
        for change in recordings.random.sample(changes, 2):
            recordings.history.append(change)
            getattr(recordings, change)()
        if recordings.random.random() < 0.5:
            writes = recordings.random.randint(1, 20)
            recordings.history.append(f"interrupt at {writes}")
            check(recordings.convert(writes))
        if recordings.random.random() < 0.8:
            recordings.history.append("convert")
            check(recordings.convert())
    check(recordings.convert())


def with_seeds(*cases: tuple[str, int]):
    """Parametrize by `system` and `seed`: with these, unless SEQUENCES asks for more."""
    more = product(NAMES, range(int(os.environ.get("SEQUENCES", 0))))
    return pytest.mark.parametrize("system, seed", list(more) or cases)


@with_seeds(*product(NAMES, [5]), ("stereo", 0))
def test_training_follows_the_sources(system, seed, tmp_path, monkeypatch):
    skip_label_checks(monkeypatch)
    recordings = Changing(system, tmp_path, seed)
    changes = ["add", "remove", "restore", "rename", "relabel", "reuse_name", "away_and_back"]
    changes += ["forget_val", "convert_twice", *["change_val", "empty_output"] * (seed % 2)]
    play(recordings, changes, recordings.check)


@with_seeds(("lbm", 0), ("stereo", 5), ("moge", 0), ("pi3", 5), ("mvdiff", 5))
def test_excerpts_lose_no_sample(system, seed, tmp_path, monkeypatch):
    """An excerpt and its recording may both be in the set, so the split is not checked."""
    skip_label_checks(monkeypatch)
    recordings = Changing(system, tmp_path, seed, frames=LONG)
    recordings.convert_options += " --stride 2" * (
        system == "lbm"
    )  # its clips then have all frames
    changes = ["excerpt", "shorten"] * 2 + ["add", "remove", "restore", "rename", "relabel"]
    play(recordings, [*changes, "reuse_name", "change_val"], recordings.check_nothing_is_lost)
