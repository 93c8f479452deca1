"""`convert` loses no sample: what a source no longer has is set aside."""

import errno
import os
import re
import shutil
from contextlib import contextmanager, suppress
from itertools import count, product
from pathlib import Path
from unittest import mock

import pytest
import runs
from changing_sources import start_training
from linked_sets import tool
from pi3_walks import walk, write_colmap
from repetitions import long_only, one_of
from sources import ALL, samples_in, with_systems
from sources import project as project

from common.files import storage
from common.files.outputs import Stage

ASIDE = ".set_aside"


@pytest.fixture
def stored(project) -> list[dict[str, bytes]]:
    """The samples of two recordings, of which b is held out."""
    project.add("a", "b", count=8)
    project.convert()
    return samples_in(project.out)


@with_systems(ALL)
@pytest.mark.parametrize(
    "names, options", one_of([("a", ""), ("b", ""), ("ab", "--overwrite")], ("a", ""), ("b", ""))
)
def test_what_a_shrunken_source_lacks_is_set_aside(project, stored, names, options):
    project.cut(range(2, 6), *names)
    output = project.convert(*options.split())
    now, aside = samples_in(project.out), project.set_aside()
    assert aside and not project.lost(stored)
    assert all(any(part.items() <= it.items() and it not in now for it in stored) for part in aside)
    assert project.system == "mvdiff" or project.held_out() == ["b"]

    (folder,) = (project.out / ASIDE).iterdir()
    assert str(folder) in output
    assert ASIDE not in project.convert() and project.set_aside() == aside


@with_systems(ALL, "lbm", "stereo")
def test_each_command_sets_aside_into_a_folder_of_its_own(project):
    project.add("a", "b", count=12)
    project.convert()
    before = samples_in(project.out)
    for number, frames in enumerate([range(2, 10), range(4, 8)], 1):
        project.cut(frames, "a", "b")
        assert set(re.findall(rf"{ASIDE}/(\d+)", project.convert())) == {str(number)}
        assert not project.lost(before)
        before += samples_in(project.out)


@with_systems(ALL, "pi3", "stereo")
def test_a_replaced_image_is_set_aside(project, stored):
    """In stereo it is a right image, by which no pair is recognised."""
    project.add("other", count=8)
    other = (project.source / "other").rename(project.source.with_name("other"))
    image = sorted(other.rglob("0000.png"))[-1].relative_to(other)
    shutil.copy(other / image, project.source / "a" / image)
    project.convert()
    assert len(project.set_aside()) == 1 and not project.lost(stored)


@with_systems(["stereo"])
@pytest.mark.parametrize("folder", one_of(["in", "second"], "second"))
def test_the_pairs_of_a_removed_scene_are_set_aside(project, folder):
    project.add("a", "b")
    project.convert()
    before = samples_in(project.out)
    shutil.rmtree(project.source / "a")
    project.source = project.source.rename(project.source.with_name(folder))
    project.add("c")
    output = project.convert()
    assert "source missing for a" in output and str(project.out / ASIDE / "1") in output
    assert len(project.set_aside()) == 4 and not project.lost(before)
    assert project.held_out() == ["b"]


@with_systems(["lbm"])
def test_a_clip_that_exists_only_as_a_prepared_copy_is_set_aside(project, stored):
    clip = project.out / "kubric/a_0006"
    runs.script("lbm/tools/data.py", "prepare", clip.parent)
    shutil.rmtree(clip / "frames")
    before = {path.name: path.read_bytes() for path in clip.iterdir()}
    project.cut(range(4), "a")
    project.convert()
    aside = project.out.glob(f"**/{ASIDE}/1/**/a_0006/*")
    assert {path.name: path.read_bytes() for path in aside} == before and not clip.exists()


@pytest.mark.expensive
@with_systems(ALL, "lbm", "pi3")
def test_a_set_without_a_record_of_sources_loses_nothing(project, stored):
    project.forget_sources()
    project.cut(range(4), "a", "b")
    project.convert()
    assert project.set_aside() and not project.lost(stored)


@with_systems(["moge", "pi3"])
def test_a_recording_without_its_first_frame_is_the_same_with_a_stride(project):
    """None of the frames that are converted now were converted before."""
    project.add("a", "b", count=8)
    project.convert("--stride", 2)
    before = samples_in(project.out)
    project.cut(range(1, 8), "b")
    assert "WARNING" not in project.convert("--stride", 2)
    assert project.held_out() == ["b"] and len(samples_in(project.out)) == len(before)
    assert not project.lost(before)


@pytest.mark.expensive
@with_systems(["pi3"])
def test_a_colmap_project_may_get_its_dense_maps_later(project):
    write_colmap(project.source / "a", walk(3), "txt")
    project.convert(val=0)
    sparse = project.contents()
    undistorted = [(255 - image, depth, pose) for image, depth, pose in walk(3)]
    write_colmap(project.source / "a", undistorted, "dense", "dense")
    project.convert(val=0)
    dense = project.contents()
    assert dense.keys() == sparse.keys() and all(dense[name] != sparse[name] for name in dense)


@pytest.mark.expensive
@with_systems(ALL, "lbm", "moge")
def test_nothing_is_set_aside_while_all_samples_are_written_again(project):
    def convert(*words):
        assert ASIDE not in project.convert(*words) and not list(project.out.rglob(ASIDE))

    project.add("a", "b", "c")
    convert()
    convert("--overwrite")
    for file in project.source.rglob("*.*"):  # as after cp -r
        os.utime(file, (1e9, 1e9))
    convert()
    if project.system == "mvdiff":  # its labels are images
        convert("--resolution", 12)
    else:
        project.relabel("a", "c")
        convert()


@pytest.mark.expensive
@with_systems(ALL, "lbm")
def test_no_reader_index_or_pack_sees_what_is_set_aside(system, project, stored, tmp_path):
    """They find the same with it, and once it is deleted."""
    root = project.out / "kubric" if system == "lbm" else project.out
    options = ["--out", tmp_path / "check.png", *["--resolution", 8] * (system == "mvdiff")]

    def seen(pack: Path) -> list:
        if system != "stereo":  # which has none
            tool(system, "index", root, *["--overwrite"] * (system == "moge"))
        lists = [path.read_bytes() for path in sorted(root.glob(".*.txt"))]
        trained, held_out, _ = start_training(system, project.out)
        project.capsys.readouterr()
        project.tool("check", root, *options)
        checked = project.capsys.readouterr().out
        tool(system, "pack", project.out, pack)
        return [lists, trained, held_out, checked, storage.walk(storage.open_root(pack))[0]]

    project.cut(range(2, 6), "a")
    project.convert()
    with_folder = seen(tmp_path / "pack1")
    shutil.rmtree(project.out / ASIDE)
    assert with_folder == seen(tmp_path / "pack2")


# ------------------------------------------------------------------------------ interruptions


@contextmanager
def failing_at(number: int, error: BaseException):
    """Raise an error instead of the n-th change to a file's name. Yields their counter."""
    changes = count()

    def failing(real):
        def change(*arguments, **options):
            if next(changes) == number:
                raise error
            return real(*arguments, **options)

        return change

    names = ("link", "rename", "replace", "unlink")
    with mock.patch.multiple(os, **{name: failing(getattr(os, name)) for name in names}):
        with suppress(KeyboardInterrupt, OSError, ValueError, AssertionError):  # exit code 1
            yield changes


ERRORS = {
    "Ctrl-C": KeyboardInterrupt,
    "full disk": lambda: OSError(errno.ENOSPC, "No space left on device"),
    "bad disk": lambda: OSError(errno.EIO, "Input/output error"),
}
STOPS = [("lbm", "Ctrl-C"), ("stereo", "bad disk"), ("moge", "full disk"), ("mvdiff", "bad disk")]
STOPS = [(*case, 4) for case in STOPS]
STOPS += long_only(*product(ALL, ERRORS, [12]))


@pytest.mark.expensive
@pytest.mark.parametrize("system, error, places", STOPS)
def test_a_command_that_is_stopped_and_repeated_loses_nothing(project, stored, error, places):
    first = shutil.copytree(project.out, project.out.with_name("first"))
    project.cut(range(2, 6), "a", "b")
    with failing_at(-1, ERRORS[error]()) as changes:
        project.convert()
    total, expected = next(changes), samples_in(project.out)
    assert expected != stored
    for number in {total * (2 * place + 1) // (2 * places) for place in range(places)}:
        shutil.rmtree(project.out)
        shutil.copytree(first, project.out)
        with failing_at(number, ERRORS[error]()):
            project.convert()
        assert not project.lost(stored), number
        project.convert()
        assert not project.lost(stored) and samples_in(project.out) == expected, number


@pytest.mark.expensive
@with_systems(["moge", "pi3"], "pi3")
def test_a_stopped_command_with_a_larger_stride_hides_no_loss(project, stored):
    """It records only every second image, while the set still has all."""
    project.interrupt_after(Stage, "add", "--stride", 2)
    project.cut(range(7), "a")
    project.convert()
    assert project.set_aside() and not project.lost(stored)


@with_systems(["lbm", "pi3", "mvdiff"], "lbm")
def test_a_source_that_is_too_short_to_convert_leaves_its_samples(project, stored):
    whole = shutil.copytree(project.source / "a", project.source.with_name("whole"))
    project.cut(range(1), "a")
    with pytest.raises((ValueError, AssertionError)):  # the second for exit code 1
        project.convert()
    assert samples_in(project.out) == stored
    shutil.copytree(whole, project.source / "a", dirs_exist_ok=True)
    project.cut(range(4), "a")
    project.convert()
    assert project.set_aside() and not project.lost(stored)
