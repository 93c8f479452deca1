"""A set that `convert` of a released version has written stays usable, and loses nothing."""

import json
import shutil
from contextlib import suppress
from pathlib import Path

import pytest
from archives import all_stored, find_archive, stored_by
from changing_sources import Recordings, start_training
from repetitions import long_only
from sources import Project, decoded, samples_in, with_systems
from sources import project as project
from systems import NAMES

from common.files.outputs import InTheWay

pytestmark = pytest.mark.expensive

# CI opens each system's newest kind of set, and each older kind in one or two systems
RELEASED = [(system, stored_by(system, "converted.tar.xz")[-1]) for system in NAMES]
RELEASED += [("lbm", "6f70d6e"), ("mvdiff", "6f70d6e"), ("moge", "d2b4151"), ("mvdiff", "663f4cf")]
RELEASED += long_only(*(case for case in all_stored("converted.tar.xz") if case not in RELEASED))
NO_RECORD = ("lbm", "6f70d6e")  # nothing records its TAP-Vid file


def unpack(project: Project, version: str) -> Recordings:
    """The set of the recordings b, c and d, of two frames each. See tests/released/converted.py."""
    home = project.out.parent
    project.out = home / "set"
    shutil.rmtree(project.out, ignore_errors=True)
    shutil.unpack_archive(find_archive(version, project.system, "converted"), home, filter="data")
    recordings = Recordings(project.system, home)
    recordings.sources = {name: (number, 0) for number, name in enumerate("bcd")}
    recordings.convert_options += " --overwrite" * ((project.system, version) == NO_RECORD)
    return recordings


@pytest.mark.parametrize("system, version", RELEASED)
def test_a_set_of_a_released_version_grows_and_keeps_its_split(system, version, project):
    recordings = unpack(project, version)
    _, before, _ = start_training(system, project.out)
    recordings.put(3, 0, "a")
    if recordings.vals:  # mvdiff holds out the last object
        recordings.put(4, 0, "z")
    recordings.check(recordings.convert())
    assert start_training(system, project.out)[1] == before
    assert {source for source, _, _ in before} == {2}


@pytest.mark.parametrize("system, version", RELEASED)
def test_a_set_of_a_released_version_loses_nothing(system, version, project, tmp_path):
    """First with its sources as they were, then with another last frame in two of them."""
    recordings = unpack(project, version)
    before = samples_in(project.out)
    if (system, version) == NO_RECORD:
        with pytest.raises(InTheWay, match=r"tapvid_davis\.pkl.*--overwrite"):
            Recordings(system, tmp_path).convert_once(None)
    recordings.convert_once(None)
    aside = {path for path in project.out.glob(".set_aside/**/*") if path.is_file()}
    for path in aside - set(project.out.glob(".set_aside/**/tapvid_*")):
        successor = Path(project.out, *path.relative_to(project.out).parts[2:])
        old, new = path.read_bytes(), successor.read_bytes()
        assert old != new and decoded(path.name, old) == decoded(path.name, new)  # compressed anew

    unpack(project, version).put(7, 0, "other")
    other = (tmp_path / "sources/other").rename(tmp_path / "other")
    image = sorted(other.rglob("1.png"))[-1].relative_to(other)
    for name in "bd":
        shutil.copy(other / image, tmp_path / "sources" / name / image)
    with suppress(InTheWay):
        recordings.convert_once(None)
    assert not project.lost(before)


@with_systems(["pi3"])
def test_a_divided_capture_of_0_13_is_unchanged_with_its_stride(project):
    """That version also recorded the images that --stride skips."""
    project.add("a", count=16)
    project.convert()
    record = project.out / ".written/sources.jsonl"
    every = json.loads(record.read_text().splitlines()[-1])
    shutil.rmtree(project.out)
    project.convert("--stride", 2)
    entry = json.loads(record.read_text().splitlines()[-1])
    entry |= {"files": every["files"], "images": every["images"]}
    del entry["listed"]
    record.write_text(json.dumps(entry) + "\n")
    before = project.samples()
    assert ".set_aside" not in project.convert("--stride", 2) and project.samples() == before
