"""Random sequences of changes to the sources, with interrupted and complete conversions.

After each conversion, training reads the samples of the sources or a warning says why not, and no
sample that was ever trained on is held out without a warning. No finished sample is lost: it is in
the set, or set aside.
A source has two frames, or four until an excerpt is cut from it. An image's colour tells its source
and frame, and the labels tell how often they have been changed.
SEQUENCES=100 tries more seeds.
"""

import builtins
import io
import os
import random
import re
import shutil
from collections import Counter, defaultdict
from contextlib import redirect_stdout
from importlib import import_module
from itertools import count, product
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
from archives import all_stored, find_archive, stored_by
from changing_sources import FRAMES, SYSTEMS, identify
from PIL import Image
from repetitions import long_only
from runs import ROOT, call
from systems import NAMES

from common import verdict
from common.files import disk, storage
from common.files.outputs import InTheWay, Outputs
from common.tools.convert import Sources
from lbm.readers import load_pickle

pytestmark = pytest.mark.expensive

ROUNDS = 6
LONG = 0, 1, 2, 3


# ------------------------------------------------------------------------------ sources


# ------------------------------------------------------------------------------ what training reads


def images_in(folder):
    """(source, frame) of the images in a set's files, whether training reads them or not."""
    patterns = "color/*", "frames/*", "left/rgb/*", "image.jpg", "rgb_000_front.png"
    files = [file for pattern in patterns for file in folder.glob(f"[!.]*/**/{pattern}")]
    images = [np.asarray(Image.open(file)) for file in files if file.suffix in (".png", ".jpg")]
    for file in folder.glob("tapvid_*.pkl"):
        images += [image for video in load_pickle(file).values() for image in video["video"]]
    return set(map(identify, images))


class Project:
    """A user's sources, the converted set, and one run that is resumed after each conversion."""

    def __init__(self, system, home, seed, sources=3, frames=FRAMES):
        self.system = system
        self.write, self.read, self.convert_options, options, self.vals = SYSTEMS[system]
        self.home = home
        self.random = random.Random(seed)
        self.numbers = count()
        self.sources = {}  # {name: (source, version of its labels)}
        self.frames = defaultdict(lambda: frames)  # of each source
        self.removed = []
        self.ever_trained = set()
        self.last_read = None  # by a training
        self.finished = set()  # the sources that the set must have samples of
        self.converted = set()  # the images that must be in the set, or set aside
        self.val = self.vals[:1]
        self.unused = count()  # numbers for names
        self.history = []
        self.train = import_module(f"{system}.train")
        words = ["--config", ROOT / system / "configs/own.yaml", "--data", home / "set"]
        self.words = [*words, "data.replay=0", "val.keep=off", "data.check=false", *options.split()]
        for _ in range(sources):
            self.add()

    # Changes of the sources

    def put(self, source, version, name=None):
        name = name or self.new_name()
        self.write(self.home / "sources" / name, source, version, self.frames[source])
        self.sources[name] = source, version

    def new_name(self):
        """Few, so that the name of a removed source returns."""
        return self.random.choice([it for it in "abcdefghijkl" if it not in self.sources])

    def pick(self):
        return self.random.choice(sorted(self.sources))

    def add(self):
        self.put(next(self.numbers), 0)

    def remove(self):
        if len(self.sources) > 3:
            name = self.pick()
            shutil.rmtree(self.home / "sources" / name)
            self.removed.append(self.sources.pop(name))

    def restore(self):
        if self.removed:
            self.put(*self.removed.pop())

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
            self.put(source, version, None if is_renamed else name)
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

    # Commands

    def convert(self, writes=None):
        """Returns the output. The user follows a refusal: a renamed source gets its stored name
        back, and one with another's name gets a name that was never used.
        """
        before = images_in(self.home / "set")
        try:
            return self.convert_once(writes)
        except InTheWay as error:
            old = re.search(r"/sources/(\w+)", str(error))[1]
            stored = re.search(r"the images of (\w+)", str(error))
        assert images_in(self.home / "set") == before, self.history
        if stored and stored[1] in self.sources:  # stereo's sources are pairs, not these folders
            self.move(stored[1])
        self.move(old, stored and stored[1])
        return self.convert(writes)

    def move(self, old, new=None):
        new = new or f"new{next(self.unused)}"
        (self.home / "sources" / old).rename(self.home / "sources" / new)
        self.sources[new] = self.sources.pop(old)

    def convert_once(self, writes):
        """writes: interrupt it as it opens its n-th file to write."""
        real_open, opened = io.open, count(1)

        def interrupting(file, mode="r", *arguments, **options):
            has_begun = (self.home / "set" / storage.UNFINISHED).exists()
            if has_begun and set(mode) & set("wax") and next(opened) == writes:
                raise KeyboardInterrupt
            return real_open(file, mode, *arguments, **options)

        words = [self.home / "sources", self.home / "set", *self.convert_options.split()]
        words += [f"--val={val}" for val in self.val]
        main = import_module(f"{self.system}.tools.data").main
        with redirect_stdout(io.StringIO()) as output:
            with mock.patch.object(builtins, "open", interrupting):
                with mock.patch.object(io, "open", interrupting):
                    try:
                        assert call(main, "convert", *words) == 0, output.getvalue()
                    except KeyboardInterrupt:
                        return None
        return output.getvalue()

    def start_training(self):
        """(training samples, validation samples, output) of a launch, until its first save."""
        disk.tell_once.cache_clear()
        log = SimpleNamespace(text=print, detail=print, early_lines=[])
        folder = self.home / "checkpoint"
        open_sets = import_module(f"{self.system}.training.sets").open_sets
        with redirect_stdout(io.StringIO()) as output:
            cfg = self.train.parse(list(map(str, self.words)))
            resumed = {"origin": folder, "has_new_data": False, "total_batch_size": 1}
            workspace = SimpleNamespace(cfg=cfg, log=log, **resumed)
            if self.system == "mvdiff":
                frozen = SimpleNamespace(image_encoder=SimpleNamespace(image_size=16))
                sets, _ = open_sets(workspace, frozen, {})
            else:
                sets = open_sets(workspace)
            sets.track_training(folder, folder)()
        trained = [sample for it in sets.trained for sample in self.read(it)]
        held_out = [sample for it in sets.validated for sample in self.read(it)]
        return trained, held_out, output.getvalue()

    def expected(self):
        stop = 1 if self.system == "mvdiff" else None
        sources = self.sources.values()
        return [(it, frame, version) for it, version in sources for frame in self.frames[it][:stop]]

    def check_nothing_is_lost(self, converted):
        there = images_in(self.home / "set")
        aside = map(images_in, self.home.glob("set/.set_aside/*"))
        assert not self.converted.difference(there, *aside), f"{self.history}\n{converted}"
        if converted is not None:
            assert there >= {sample[:2] for sample in self.expected()}, self.history
            self.converted |= there

    def check(self, converted):
        """converted: the output of the conversion; None if it was interrupted."""
        self.check_nothing_is_lost(converted)
        try:
            trained, held_out, output = self.start_training()
        except (OSError, ValueError):  # a half-written set is refused
            assert converted is None, self.history
            return
        read, expected = Counter(trained + held_out), Counter(self.expected())
        about = f"{self.history}\n{converted}\n{output}"
        if converted is None:
            assert read in (expected, self.last_read), about
        else:
            assert held_out or "nothing is held out" in converted, about
            assert not expected - read, about
            gone = {source for source, _, _ in read - expected}
            assert gone <= {source for source, _ in self.removed}, about
            assert not gone or "source missing" in converted, about
            there = {source for source, _, _ in read}
            assert self.finished <= there or self.system == "stereo", about  # it mirrors its source
            self.finished = there

        self.last_read = read
        self.ever_trained |= {sample[:2] for sample in trained}
        leaked = self.ever_trained & {sample[:2] for sample in held_out}
        assert bool(leaked) == ("trained on" in output), about
        if self.vals and {"change_val", "empty_output"}.isdisjoint(self.history) and converted:
            assert not leaked, about


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    """Blank images say nothing about their labels, so comparing the two would only take time."""
    monkeypatch.setattr("pi3.tools.data.examine_each", lambda *_: [verdict.Finding("")])
    monkeypatch.setattr(verdict, "sample", lambda *_, **__: {})


def play(project, changes, check):
    check(project.convert())
    for _ in range(ROUNDS):
        for change in project.random.sample(changes, 2):
            project.history.append(change)
            getattr(project, change)()
        if project.random.random() < 0.5:
            writes = project.random.randint(1, 20)
            project.history.append(f"interrupt at {writes}")
            check(project.convert(writes))
        if project.random.random() < 0.8:
            project.history.append("convert")
            check(project.convert())
    check(project.convert())


def with_seeds(*cases: tuple[str, int]):
    """Parametrize by `system` and `seed`: with these, unless SEQUENCES asks for more."""
    more = product(NAMES, range(int(os.environ.get("SEQUENCES", 0))))
    return pytest.mark.parametrize("system, seed", list(more) or cases)


@with_seeds(*product(NAMES, [5]), ("stereo", 0))
def test_training_follows_the_sources(system, seed, tmp_path: Path):
    project = Project(system, tmp_path, seed)
    changes = ["add", "remove", "restore", "rename", "relabel", "reuse_name", "away_and_back"]
    changes += ["forget_val", "convert_twice", *["change_val", "empty_output"] * (seed % 2)]
    play(project, changes, project.check)


@with_seeds(("lbm", 0), ("stereo", 5), ("moge", 0), ("pi3", 5), ("mvdiff", 5))
def test_excerpts_lose_no_sample(system, seed, tmp_path: Path):
    """An excerpt and its recording may both be in the set, so the split is not checked."""
    project = Project(system, tmp_path, seed, frames=LONG)
    project.convert_options += " --stride 2" * (system == "lbm")  # its clips then have all frames
    changes = ["excerpt", "shorten"] * 2 + ["add", "remove", "restore", "rename", "relabel"]
    play(project, [*changes, "reuse_name", "change_val"], project.check_nothing_is_lost)


# CI opens each system's newest kind of set, and each older kind in one or two systems
RELEASED = [(system, stored_by(system, "converted.tar.xz")[-1]) for system in NAMES]
RELEASED += [("lbm", "6f70d6e"), ("mvdiff", "6f70d6e"), ("moge", "d2b4151"), ("mvdiff", "663f4cf")]
RELEASED += long_only(*(case for case in all_stored("converted.tar.xz") if case not in RELEASED))


@pytest.mark.parametrize("system, version", RELEASED)
def test_a_set_of_a_released_version_grows_and_keeps_its_split(system, version, tmp_path):
    """tests/released/converted.py wrote it."""
    shutil.unpack_archive(find_archive(version, system, "converted"), tmp_path, filter="data")
    project = Project(system, tmp_path, 0, sources=0)
    project.sources = {name: (number, 0) for number, name in enumerate("bcd")}
    _, before, _ = project.start_training()
    if (system, version) == ("lbm", "6f70d6e"):  # nothing records its TAP-Vid file
        project.convert_options += " --overwrite"
    project.put(3, 0, "a")
    if project.vals:  # mvdiff holds out the last object
        project.put(4, 0, "z")
    project.check(project.convert())
    assert project.start_training()[1] == before and {source for source, _, _ in before} == {2}
