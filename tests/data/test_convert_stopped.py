"""A `convert` that is stopped at any point leaves a set that is whole, or one that is refused."""

import os
import shutil
from contextlib import suppress
from itertools import product
from unittest import mock

import pytest
import runs
from failing_disk import FAULTS, Breakdown, breakdowns
from repetitions import one_of
from sources import ALL, Project, refusal, relabel
from sources import project as project
from test_convert_keeps_data import with_systems
from test_io_errors import files_in
from test_set_aside import cut, lost, samples_in

from common.files import storage
from common.files.outputs import Outputs
from stereo.readers import list_pairs


def shown(project: Project) -> dict[str, bytes]:
    """What a reader may see of the set."""
    files = files_in(project.out, ".set_aside/", ".written/")
    return {name: content for name, content in files.items() if ".unfinished-" not in name}


def stop_before_the_second_source(project: Project) -> None:
    """stereo moves all pairs in at once, and is stopped just after that."""

    def move_in(outputs, *arguments, real=Outputs._move_in):
        real(outputs, *arguments)
        raise KeyboardInterrupt

    with mock.patch.object(Outputs, "_move_in", move_in), pytest.raises(KeyboardInterrupt):
        project.convert()


EVERY_FAULT = list(product(ALL, FAULTS))
QUICK = [(system, "kill") for system in ALL] + [("stereo", "I/O error"), ("lbm", "outage")]


@pytest.mark.expensive
@pytest.mark.parametrize(
    "system, fault", one_of(EVERY_FAULT, *QUICK, long=set(EVERY_FAULT) - set(QUICK))
)
def test_a_fault_at_any_move_loses_no_sample_and_keeps_the_split(project, fault):
    """b is held out, which a first conversion of all three would not do. All three change."""
    count = 4 if project.system == "mvdiff" else 2
    project.add("a", "b", count=count)
    project.val_frames = count
    project.convert()
    project.add("c", count=4 if project.system == "mvdiff" else 3)
    project.convert()
    first = shutil.copytree(project.out, project.out.with_name("first"))
    before, stored = shown(project), samples_in(project.out)
    for name in "ab":
        relabel(project.system, project.source / name, 3.0)
    cut(project, "c", range(count))
    project.convert()
    after = shown(project)
    replaced = lost(project, stored)
    assert after != before and list(project.out.glob(".set_aside/*/*"))
    assert project.system == "mvdiff" or project.held_out() == ["b"]

    for disk in breakdowns(project.out, fault, "moves"):
        shutil.rmtree(project.out)
        shutil.copytree(first, project.out)
        with disk.mounted(), suppress(ValueError, AssertionError):  # the second for exit code 1
            project.convert()
        if not refusal(project.out):  # then each file is old or new, and none is missing
            found = shown(project)
            assert found.items() <= before.items() | after.items(), disk.struck
            assert found.keys() >= before.keys() & after.keys(), disk.struck
        assert "to match --val" not in project.convert(), disk.struck
        assert shown(project) == after and not refusal(project.out), disk.struck
        assert [it for it in lost(project, stored) if it not in replaced] == [], disk.struck


@with_systems(ALL, "lbm", "stereo")
def test_an_unfinished_set_is_refused_until_it_is_converted_again(project, tmp_path):
    system = project.system
    project.add("a", "b", "c")
    stop_before_the_second_source(project)
    root = project.out / {"lbm": "kubric", "stereo": "train"}.get(system, "")
    (tmp_path / "link").symlink_to(root)
    assert refusal(tmp_path / "link")
    tool = f"{system}/tools/data.py"
    config = ["--config", f"{system}/configs/tiny.yaml", "--workspace", tmp_path / "run"]
    commands = [
        [f"{system}/train.py", *config, "--data", project.out, "--max_steps", 1, "--workers", 0],
        [f"{system}/eval.py", "--checkpoint", "small", "--data", project.out],
        [tool, "check", root, "--out", tmp_path / "check.png"],
        [tool, "index", root],
        [tool, "pack", project.out, tmp_path / "pack"],
    ]
    for words in commands:
        assert str(project.out / storage.UNFINISHED) in runs.script(*words, code=2), words
    project.convert()
    assert not refusal(root)
    runs.script(*commands[-1])


@with_systems(["pi3", "moge", "mvdiff"], "pi3")
def test_half_a_source_stays_refused_while_that_source_fails(project):
    project.add("a", "b")
    project.convert(val=0)
    whole = project.contents()
    relabel(project.system, project.source / "a", 3.0)
    with Breakdown(project.out, "kill", 5, "moves").mounted():
        project.convert(val=0)
    assert project.contents().keys() < whole.keys()
    for image in (project.source / "a").rglob("*.png"):
        image.write_bytes(b"")
    with pytest.raises((ValueError, AssertionError)):  # the second for exit code 1
        project.convert(val=0)
    assert refusal(project.out)
    project.add("a")
    project.convert(val=0)
    assert project.contents() == whole and not refusal(project.out)


@with_systems(["stereo"], "stereo")
@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_stored_index_does_not_outlive_the_pairs_that_it_lists(project, is_stopped):
    project.add("a", "b", "c")
    project.convert()
    runs.script("stereo/tools/data.py", "index", project.out / "train")
    folders = {path: path.stat() for path in project.out.glob("train/**")}
    shutil.rmtree(project.source / "b")
    if is_stopped:
        with mock.patch("common.tools.convert.index") as stub, pytest.raises(KeyboardInterrupt):
            stub.forget.side_effect = KeyboardInterrupt
            project.convert()
    project.convert()
    for path, status in folders.items():  # as the folders of a large set that are not watched
        os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert len(list_pairs(project.out / "train")) == 4
