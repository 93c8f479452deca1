"""The source disk fails in the middle of a conversion, and the command is run again."""

import re
from importlib import import_module
from itertools import count
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import runs
from failing_disk import Disk, Trial
from hypersim_scenes import distance_file, write_array, write_scene
from repetitions import one_of
from sources import ALL, OPTIONS
from sources import project as project

from moge.tools import _lists


class Outage(Disk):
    """The files that match a pattern can be opened `spared` times each, and then no more."""

    def __init__(self, home: Path, pattern: str, spared: int):
        super().__init__(home)
        self.pattern = pattern
        self.spared = spared
        self.opened = []

    def check(self, operation: str, path) -> None:
        if operation == "open" and re.search(self.pattern, str(path)):
            self.opened.append(str(path))
            if self.opened.count(str(path)) > self.spared:
                self.outage = str(path)
                super().check(operation, path)


def converting(project, val: int, result) -> Trial:
    """A conversion may skip frames, so its exit code does not count."""
    words = ["convert", project.source, project.out, *OPTIONS.get(project.system, [])]
    words += ["--val", val] * (project.system != "mvdiff")
    main = import_module(f"{project.system}.tools.data").main
    return Trial(project.out.parent, [project.out], lambda: runs.call(main, *words), result)


def assert_mended(trial: Trial, pattern: str) -> None:
    """Whenever the outage begins, the next command gives the result of an undisturbed one."""
    for spared in count():
        trial.disturb(disk := Outage(trial.home, pattern, spared))
        if disk.fault is None:
            break
        assert trial.harm() == "", f"after {spared} reads"
    assert spared > 0


def split_of(project) -> dict[str, list[str]]:
    return {it: (project.out / f".{it}.txt").read_text().split() for it in ("train", "val")}


@pytest.mark.expensive
@pytest.mark.parametrize("system", one_of(ALL, "pi3"))
def test_frames_after_a_damaged_one_are_fetched(project):
    project.add("a", "b", count=4 if project.system == "mvdiff" else 5)
    min((project.source / "a").rglob("0001.png")).write_bytes(b"")
    names = lambda: (str(it.relative_to(project.out)) for it in project.out.rglob("*.*"))
    samples = lambda: {it: True for it in names() if not it.startswith(".")}
    trial = converting(project, 0, samples)
    assert len(trial.expected) >= 6
    labels = "png" if project.system in ("lbm", "mvdiff") else "npy"
    assert_mended(trial, rf"/in/.*/0004\.{labels}$")


@pytest.mark.parametrize("system", ["pi3"])
def test_a_damaged_frame_alone_does_not_repeat_the_conversion(project):
    project.add("a")
    (project.source / "a/color/0001.png").write_bytes(b"")
    trial = converting(project, 0, dict)
    identities = lambda: {it: it.stat().st_ino for it in (project.out / "a/color").iterdir()}
    before = identities()
    trial.run(trial.command)
    assert len(before) == 3 and identities() == before and "0001" in trial.output


@pytest.mark.expensive
@pytest.mark.parametrize("system", ["moge"])
@pytest.mark.parametrize("frames", one_of(["567", "6"], "567"))
def test_an_outage_does_not_change_which_frames_are_held_out(frames, project):
    project.add("a", count=8)
    trial = converting(project, 3, lambda: split_of(project))
    assert trial.expected["val"] == ["a/0005", "a/0006", "a/0007"]
    assert_mended(trial, rf"/in/a/depth/000[{frames}]")


@pytest.mark.expensive
@pytest.mark.parametrize("system", ["moge"])
def test_a_scene_that_is_added_during_an_outage_stays_on_one_side(project):
    project.add("a", "b")
    converting(project, 3, dict)
    project.add("c")
    trial = converting(project, 3, lambda: split_of(project))
    assert trial.expected["val"] == [f"b/000{i}" for i in range(4)]
    assert_mended(trial, r"/in/c/depth/0003")


@pytest.mark.expensive
@pytest.mark.parametrize("system", ["moge"])
@pytest.mark.parametrize("frames", one_of(["567", "6"], "6"))
def test_an_outage_does_not_change_the_split_of_a_public_layout(frames, project):
    write_scene(project.source, count=8)
    trial = converting(project, 3, lambda: split_of(project))
    assert trial.expected["val"] == [f"ai_001_001/cam_00/00000{i}" for i in (5, 6, 7)]
    assert_mended(trial, rf"/in/.*/frame\.000[{frames}]\.depth")


@pytest.mark.expensive
@pytest.mark.parametrize("system", ["moge"])
@pytest.mark.parametrize("added", one_of(["0", "a", "c"], "c"))
def test_a_first_conversion_that_an_outage_has_ended_does_not_decide_the_split(added, project):
    project.add("a", count=8)
    trial = converting(project, 3, lambda: split_of(project))
    assert "0006" in trial.disturb(Outage(trial.home, r"/in/a/depth/0006", 0))
    project.add(added, count=12)
    assert trial.run(trial.command) == ""
    after_outage = split_of(project)
    assert trial.disturb(None) == "" and after_outage == split_of(project)


@pytest.mark.expensive
@pytest.mark.parametrize("system", ["moge"])
def test_a_shortened_val_is_not_filled_from_an_added_scene(project):
    project.add("a", count=8)
    converting(project, 3, dict)
    (project.out / ".val.txt").write_text("a/0006\na/0007\n")
    project.add("c", count=6)
    trial = converting(project, 3, lambda: split_of(project))
    assert trial.expected["val"] == ["a/0006", "a/0007"]
    assert_mended(trial, r"/in/c/depth/000[45]")


@pytest.mark.expensive
@pytest.mark.parametrize("system", ["moge"])
def test_frames_without_depth_are_not_held_out(project):
    write_scene(project.source, count=8)
    for number in (5, 6, 7):
        write_array(project.source / "ai_001_001" / distance_file(number), np.zeros((48, 64)))
    trial = converting(project, 3, lambda: split_of(project))
    assert trial.expected["val"] == [f"ai_001_001/cam_00/00000{i}" for i in (2, 3, 4)]
    assert_mended(trial, r"/in/.*/frame\.0001\.depth")


@pytest.mark.expensive
@pytest.mark.parametrize("system", ["moge"])
def test_the_split_is_the_same_if_the_next_conversion_ends_early_too(project):
    project.add("a", count=8)
    trial = converting(project, 3, lambda: split_of(project))
    trial.disturb(Outage(trial.home, r"/in/a/depth/0006", 0))
    with mock.patch.object(_lists, "split_sources", side_effect=RuntimeError("killed")):
        assert "killed" in trial.run(trial.command)
    assert trial.harm() == ""


@pytest.mark.expensive
@pytest.mark.parametrize("system", ["moge"])
@pytest.mark.parametrize("option", one_of(["--overwrite", "--stride 2"], "--overwrite"))
def test_a_held_out_frame_that_cannot_be_read_stays_held_out(option, project):
    project.add("a", count=8)
    trial = converting(project, 3, lambda: split_of(project))
    words = "convert", project.source, project.out, "--val", 3, *option.split()
    command = lambda: runs.call(import_module("moge.tools.data").main, *words)
    trial.run(command, disk := Outage(trial.home, r"/in/a/depth/0007", 0))
    assert bool(disk.fault) == (option == "--overwrite")  # the stride passes over that frame
    assert ("a/0007" in split_of(project)["val"]) == bool(disk.fault)
    assert trial.harm() == ""
