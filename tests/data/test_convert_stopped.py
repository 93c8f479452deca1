"""A `convert` that is stopped leaves a set that is whole or refused, and continues if repeated."""

import os
import shutil
import signal
from contextlib import suppress
from importlib import import_module
from itertools import product
from unittest import mock

import pytest
import runs
from failing_disk import FAULTS, Breakdown, breakdowns
from pi3_scenes import write_scannet
from repetitions import one_of
from sources import ALL, Project, files_in, refusal, samples_in, with_systems
from sources import project as project

from common.files import outputs, storage
from common.files.outputs import Outputs, Stage
from stereo.readers import list_pairs

# Each converter gets both signals, and both a first and a later conversion; lbm in every pairing
INTERRUPTIONS = [
    *product(["SIGINT"], [True], ALL),
    *one_of(product(["SIGKILL"], [False], ALL), ("SIGKILL", False, "lbm")),
    *one_of([("SIGINT", False, "lbm"), ("SIGKILL", True, "lbm")]),
]


def killed(project: Project, val: int = 1) -> None:
    """Converts in a child process, which has to kill itself."""
    if child := os.fork():
        assert os.waitpid(child, 0)[1] == signal.SIGKILL
        return
    try:
        project.convert(val=val)
    finally:
        os._exit(1)


@pytest.mark.parametrize("stop, is_first, system", INTERRUPTIONS)
def test_an_interrupted_conversion_continues(project, is_first, stop, monkeypatch):
    project.add("a", "b", "c")
    if not is_first:
        project.convert()
        project.relabel("a", "b", "c")
    before = project.contents()
    owner, name = Stage, "add"
    if project.system == "mvdiff":
        owner, name = import_module("mvdiff.tools.data"), "convert_object"
    real, calls, limit = getattr(owner, name), [], [2 if project.system == "mvdiff" else 5]

    def counted(*arguments):
        if len(calls) == limit[0]:
            if stop == "SIGKILL":
                os.kill(os.getpid(), signal.SIGKILL)
            raise KeyboardInterrupt
        calls.append(real(*arguments))

    monkeypatch.setattr(owner, name, counted)
    if stop == "SIGINT":
        with pytest.raises(KeyboardInterrupt):
            project.convert()
    else:
        killed(project)
    assert bool(refusal(project.out)) == (stop == "SIGKILL" or project.contents() != before)

    calls.clear()
    limit[0] = -1
    project.convert()
    remaining = {"lbm": 1, "mvdiff": 1}
    assert len(calls) == remaining.get(project.system, 7) and not refusal(project.out)
    resumed = project.contents()
    shutil.rmtree(project.out)
    project.convert()
    assert project.contents() == resumed


@pytest.mark.parametrize("system", ["moge"])
def test_a_public_layout_continues_and_is_not_converted_again(project):
    write_scannet(project.source)
    project.interrupt_after(Stage, "add", val=0)
    (image,) = project.out.rglob("image.jpg")
    os.link(image, first := project.out.with_name("first.jpg"))
    assert project.samples() == {} and "continuing" in project.convert(val=0)
    whole = project.samples()
    assert first.stat().st_ino in [inode for inode, _ in whole.values()]
    assert "unchanged" in project.convert(val=0) and project.samples() == whole


@with_systems(["pi3"])
def test_overwrite_continues_only_the_sources_that_were_interrupted(project):
    project.add("a")
    project.convert(val=0)
    (project.out / ".written/unfinished").write_text('"other"\n')
    assert "unchanged" not in project.convert("--overwrite", val=0)


def shown(project: Project) -> dict[str, bytes]:
    """What a reader may see of the set."""
    files = files_in(project.out, ".set_aside/", ".written/")
    return {name: content for name, content in files.items() if ".unfinished-" not in name}


EVERY_FAULT = list(product(ALL, FAULTS))
QUICK = [(system, "kill") for system in ALL if system != "pi3"]  # pi3 writes the most files
QUICK += [("stereo", "I/O error"), ("lbm", "outage")]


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
    project.relabel("a", "b")
    project.cut(range(count), "c")
    project.convert()
    after = shown(project)
    replaced = project.lost(stored)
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
        assert [it for it in project.lost(stored) if it not in replaced] == [], disk.struck


@with_systems(ALL, "lbm", "stereo")
def test_an_unfinished_set_is_refused_until_it_is_converted_again(project, tmp_path):
    system = project.system
    project.add("a", "b", "c")
    project.interrupt_after(Outputs, "_move_in")  # of the first source, or of all stereo pairs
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
    project.relabel("a")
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


@with_systems(["stereo"])
def test_a_set_that_was_killed_while_files_moved_survives_wrong_commands(project):
    project.add("a")
    project.convert(val=0)
    before = project.contents()
    project.relabel("a")
    with mock.patch.object(outputs, "_move", lambda *_: os.kill(os.getpid(), signal.SIGKILL)):
        killed(project, val=0)
    for _ in range(2):
        with pytest.raises(ValueError, match="no valid disparity"):
            project.convert("--codec", "div:0.001", val=0)
        assert project.contents() == before


@with_systems(["stereo"])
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
