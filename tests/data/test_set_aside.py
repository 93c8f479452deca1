"""`convert` loses no sample: what a source no longer has is set aside."""

import errno
import json
import os
import re
import shutil
from collections import defaultdict
from contextlib import contextmanager, suppress
from importlib import import_module
from itertools import count, product
from pathlib import Path
from unittest import mock

import pytest
import runs
import test_changing_data
from pi3_walks import walk, write_colmap
from repetitions import long_only
from sources import ALL, OPTIONS, Project, relabel
from sources import project as project
from test_changing_data import RELEASED, find_archive
from test_convert_keeps_data import with_systems

from common.files import storage
from common.files.outputs import InTheWay, Stage
from lbm.readers import load_pickle

ASIDE = ".set_aside"


def cut(project: Project, name: str, frames: range) -> None:
    """Leave only these frames in a source. A turntable has two photographs for each."""
    folder = project.source / name
    for path in folder.rglob(4 * "[0-9]" + ".*"):
        if int(path.stem) // (2 if project.system == "mvdiff" else 1) not in frames:
            path.unlink()
    if project.system == "lbm":
        relabel("lbm", folder, 2.0)


def samples_in(folder: Path) -> list[dict[str, bytes]]:
    """The files of each frame, pair, clip or object; and lbm's whole videos."""
    samples = defaultdict(dict)
    for path in sorted(folder.glob("[!.]*/**/*.*")):
        name = path.relative_to(folder).as_posix()
        if found := re.fullmatch(r"(.*?)(?:color|depth|pose|(?:left|right)/\w+)/(\d+)\..*", name):
            samples[found.groups()][name] = path.read_bytes()
        elif path.suffix != ".txt" and path.name != "scene.json" and "/." not in name:
            samples[str(path.parent).removesuffix("/frames")][name] = path.read_bytes()
    for path in folder.glob("tapvid_*.pkl"):
        for name, video in load_pickle(path).items():
            parts = ("video", "points", "occluded")
            samples[path, name] = {f"{name}:{part}": video[part].tobytes() for part in parts}
    return list(samples.values())


def set_aside(project: Project) -> list[dict[str, bytes]]:
    return [it for folder in project.out.glob(f"{ASIDE}/*") for it in samples_in(folder)]


def lost(project: Project, before: list[dict[str, bytes]]) -> list[str]:
    """The files of these samples that are neither in the set nor in a folder beside it."""
    now = {file for it in samples_in(project.out) + set_aside(project) for file in it.items()}
    return [
        name for sample in before for name, content in sample.items() if (name, content) not in now
    ]


def with_options(project: Project, *words):
    return mock.patch.dict(OPTIONS, {project.system: [*OPTIONS.get(project.system, []), *words]})


@pytest.fixture
def stored(project) -> list[dict[str, bytes]]:
    """The samples of two recordings, of which b is held out."""
    project.add("a", "b", count=8)
    project.convert()
    return samples_in(project.out)


# ------------------------------------------------------------------------------ excerpts


@with_systems(ALL, "lbm", "pi3")
def test_an_excerpt_of_a_missing_source_is_refused(project, stored):
    """It would be trained on while the same images are held out."""
    cut(project, "b", range(2, 6))
    (project.source / "b").rename(project.source / "b_part")
    with pytest.raises(InTheWay, match="b_part"):
        project.convert()
    assert samples_in(project.out) == stored


@with_systems(ALL, *ALL)
@pytest.mark.parametrize("name", ["a", "b"], ids=["trained on", "held out"])
def test_what_a_shrunken_source_lacks_is_set_aside(project, stored, name):
    cut(project, name, range(2, 6))
    output = project.convert()
    now, aside = samples_in(project.out), set_aside(project)
    assert aside and not lost(project, stored)
    assert all(any(part.items() <= it.items() and it not in now for it in stored) for part in aside)
    assert project.system == "mvdiff" or project.held_out() == ["b"]

    (folder,) = (project.out / ASIDE).iterdir()
    assert str(folder) in output
    assert ASIDE not in project.convert() and set_aside(project) == aside


@with_systems(ALL, "lbm", "stereo")
def test_each_command_sets_aside_into_a_folder_of_its_own(project):
    project.add("a", "b", count=12)
    project.convert()
    before = samples_in(project.out)
    for number, frames in enumerate([range(2, 10), range(4, 8)], 1):
        for name in "ab":
            cut(project, name, frames)
        assert set(re.findall(rf"{ASIDE}/(\d+)", project.convert())) == {str(number)}
        assert not lost(project, before)
        before += samples_in(project.out)


@with_systems(ALL, "moge")
def test_a_renamed_source_with_most_of_its_images_is_refused(project):
    project.add("a", "b", count=12)
    project.convert()
    before = samples_in(project.out)
    cut(project, "a", range(4, 12))
    (project.source / "a").rename(project.source / "z")
    with pytest.raises(InTheWay, match=r"in.z\b"):
        project.convert()
    assert samples_in(project.out) == before


@with_systems(ALL, "pi3", "stereo")
def test_a_replaced_image_is_set_aside(project, stored):
    """In stereo it is a right image, by which no pair is recognised."""
    project.add("other", count=8)
    other = (project.source / "other").rename(project.source.with_name("other"))
    image = sorted(other.rglob("0000.png"))[-1].relative_to(other)
    shutil.copy(other / image, project.source / "a" / image)
    project.convert()
    assert len(set_aside(project)) == 1 and not lost(project, stored)


@pytest.mark.expensive
@with_systems(["stereo"], "stereo")
def test_the_pairs_of_a_removed_scene_are_set_aside(project, stored):
    project.add("c", "d")
    project.convert()
    before = samples_in(project.out)
    shutil.rmtree(project.source / "c")
    assert ASIDE in project.convert()
    assert len(set_aside(project)) == 4 and not lost(project, before)


@with_systems(["lbm"], "lbm")
def test_a_clip_that_exists_only_as_a_prepared_copy_is_set_aside(project, stored):
    clip = project.out / "kubric/a_0006"
    runs.script("lbm/tools/data.py", "prepare", clip.parent)
    shutil.rmtree(clip / "frames")
    before = {path.name: path.read_bytes() for path in clip.iterdir()}
    cut(project, "a", range(4))
    project.convert()
    aside = project.out.glob(f"**/{ASIDE}/1/**/a_0006/*")
    assert {path.name: path.read_bytes() for path in aside} == before and not clip.exists()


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
    for name in "ab":
        cut(project, name, range(2, 6))
    with failing_at(-1, ERRORS[error]()) as changes:
        project.convert()
    total, expected = next(changes), samples_in(project.out)
    assert expected != stored
    for number in {total * (2 * place + 1) // (2 * places) for place in range(places)}:
        shutil.rmtree(project.out)
        shutil.copytree(first, project.out)
        with failing_at(number, ERRORS[error]()):
            project.convert()
        assert not lost(project, stored), number
        project.convert()
        assert not lost(project, stored) and samples_in(project.out) == expected, number


@pytest.mark.expensive
@with_systems(["moge", "pi3"], "pi3")
def test_a_stopped_command_with_a_larger_stride_hides_no_loss(project, stored):
    """It records only every second image, while the set still has all."""
    real = Stage.add

    def add(stage, *arguments):
        real(stage, *arguments)
        raise KeyboardInterrupt

    with with_options(project, "--stride", 2), mock.patch.object(Stage, "add", add):
        with pytest.raises(KeyboardInterrupt):
            project.convert()
    cut(project, "a", range(7))
    project.convert()
    assert set_aside(project) and not lost(project, stored)


@with_systems(["lbm", "pi3", "mvdiff"], "lbm")
def test_a_source_that_is_too_short_to_convert_leaves_its_samples(project, stored):
    whole = shutil.copytree(project.source / "a", project.source.with_name("whole"))
    cut(project, "a", range(1))
    with pytest.raises((ValueError, AssertionError)):  # the second for exit code 1
        project.convert()
    assert samples_in(project.out) == stored
    shutil.copytree(whole, project.source / "a", dirs_exist_ok=True)
    cut(project, "a", range(4))
    project.convert()
    assert set_aside(project) and not lost(project, stored)


# ------------------------------------------------------------------------------ older sets


@pytest.mark.expensive
@with_systems(ALL, "lbm", "pi3")
def test_a_set_without_a_record_of_sources_loses_nothing(project, stored):
    (project.out / ".written/sources.jsonl").unlink()
    for name in "ab":
        cut(project, name, range(4))
    project.convert()
    assert set_aside(project) and not lost(project, stored)


@pytest.mark.expensive
@pytest.mark.parametrize("system, version", RELEASED)
def test_a_set_of_a_released_version_loses_nothing(project, version, tmp_path):
    """Its recordings have two frames each. The last one is replaced."""
    archive = find_archive(version, project.system, "converted")
    shutil.unpack_archive(archive, tmp_path, filter="data")
    released = test_changing_data.Project(project.system, tmp_path, 0, sources=0)
    project.out = tmp_path / "set"
    before = samples_in(project.out)
    if (project.system, version) == ("lbm", "6f70d6e"):  # nothing records its TAP-Vid file
        with pytest.raises(InTheWay, match=r"tapvid_davis\.pkl.*--overwrite"):
            released.convert_once(None)
        released.convert_options += " --overwrite"
    released.convert_once(None)
    aside = [path.name for path in (project.out / ASIDE).rglob("*") if path.is_file()]
    assert [name for name in aside if not name.startswith("tapvid_")] == []

    shutil.rmtree(project.out)
    shutil.unpack_archive(archive, tmp_path, filter="data")
    released.put(7, 0, "other")
    other = (tmp_path / "sources/other").rename(tmp_path / "other")
    for name in "bd":
        image = sorted(other.rglob("1.png"))[-1].relative_to(other)
        shutil.copy(other / image, tmp_path / "sources" / name / image)
    with suppress(InTheWay):
        released.convert_once(None)
    assert not lost(project, before)


@pytest.mark.expensive
@with_systems(["pi3"], "pi3")
def test_a_divided_capture_of_0_13_is_unchanged_with_its_stride(project):
    """That version also recorded the images that --stride skips."""
    project.add("a", count=16)
    project.convert()
    record = project.out / ".written/sources.jsonl"
    every = json.loads(record.read_text().splitlines()[-1])
    shutil.rmtree(project.out)
    with with_options(project, "--stride", 2):
        project.convert()
        entry = json.loads(record.read_text().splitlines()[-1])
        entry |= {"files": every["files"], "images": every["images"]}
        for key in ("listed", "lacks_images", "lists_fewer", "lists_skipped"):
            entry.pop(key, None)
        record.write_text(json.dumps(entry) + "\n")
        before = project.samples()
        assert ASIDE not in project.convert() and project.samples() == before


# ------------------------------------------------------------------------------ nothing to keep


@with_systems(ALL, "lbm", "stereo")
def test_overwrite_loses_no_sample_either(project, stored):
    for name in "ab":
        cut(project, name, range(2, 6))
    with with_options(project, "--overwrite"):
        assert ASIDE in project.convert()
    assert not lost(project, stored) and ASIDE not in project.convert()


@pytest.mark.expensive
@with_systems(ALL, "lbm", "moge")
def test_nothing_is_set_aside_while_all_samples_are_written_again(project):
    def convert(*words):
        with with_options(project, *words):
            assert ASIDE not in project.convert() and not list(project.out.rglob(ASIDE))

    project.add("a", "b", "c")
    convert()
    convert("--overwrite")
    for file in project.source.rglob("*.*"):  # as after cp -r
        os.utime(file, (1e9, 1e9))
    convert()
    if project.system == "mvdiff":  # its labels are images
        convert("--resolution", 12)
        return
    for name in "ac":
        relabel(project.system, project.source / name, 3.0)
    convert()


# ------------------------------------------------------------------------------ who sees it


@pytest.mark.expensive
@with_systems(ALL, "lbm")
def test_no_reader_index_or_pack_sees_what_is_set_aside(project, stored, tmp_path):
    """They find the same with it, and once it is deleted."""
    system, out = project.system, project.out
    tool = f"{system}/tools/data.py"
    root = out / "kubric" if system == "lbm" else out
    trainer = test_changing_data.Project(system, tmp_path, 0, sources=0)
    trainer.words[trainer.words.index("--data") + 1] = out

    def seen(pack: Path) -> list:
        if system != "stereo":  # which has none
            runs.script(tool, "index", root, *["--overwrite"] * (system == "moge"))
        lists = [path.read_bytes() for path in sorted(root.glob(".*.txt"))]
        trained, held_out, _ = trainer.start_training()
        project.capsys.readouterr()
        runs.call(import_module(f"{system}.tools.data").main, "check", root, *options)
        checked = project.capsys.readouterr().out
        runs.script(tool, "pack", out, pack)
        packed = storage.walk(storage.open_root(pack))[0]
        return [lists, trained, held_out, checked, packed]

    options = ["--resolution", 8] if system == "mvdiff" else []
    options += ["--out", tmp_path / "check.png"]
    cut(project, "a", range(2, 6))
    project.convert()
    with_folder = seen(tmp_path / "pack1")
    shutil.rmtree(out / ASIDE)
    assert with_folder == seen(tmp_path / "pack2")


# ------------------------------------------------------------------------------ small changes


@with_systems(["moge", "pi3"], "moge", "pi3")
def test_a_recording_without_its_first_frame_is_the_same_with_a_stride(project):
    """None of the frames that are converted now were converted before."""
    project.add("a", "b", count=8)
    with with_options(project, "--stride", 2):
        project.convert()
        before = samples_in(project.out)
        cut(project, "b", range(1, 8))
        assert "WARNING" not in project.convert()
    assert project.held_out() == ["b"] and len(samples_in(project.out)) == len(before)
    assert not lost(project, before)


@pytest.mark.expensive
@with_systems(["pi3"], "pi3")
def test_a_colmap_project_may_get_its_dense_maps_later(project):
    write_colmap(project.source / "a", walk(3), "txt")
    project.convert(val=0)
    sparse = project.contents()
    undistorted = [(255 - image, depth, pose) for image, depth, pose in walk(3)]
    write_colmap(project.source / "a", undistorted, "dense", "dense")
    project.convert(val=0)
    dense = project.contents()
    assert dense.keys() == sparse.keys() and all(dense[name] != sparse[name] for name in dense)
