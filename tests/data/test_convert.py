"""`tools/data.py convert`: which sources it converts again, and which it refuses."""

import json
import os
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import cv2
import numpy as np
import pytest
import runs
from pi3_scenes import write_scannet
from sources import ALL, with_systems
from sources import project as project

from common import verdict
from common.files import disk
from common.images import write_image
from pi3.tools import data as pi3_tool
from stereo.readers import list_pairs

# ------------------------------------------------------------------------------ unchanged sources


@with_systems(ALL, "lbm", "pi3")
def test_a_copied_tree_is_not_converted_again(project):
    project.add("b", "c", "d")
    assert "WARNING" not in project.convert()
    before = project.samples()
    moved = project.source.with_name("moved")
    shutil.copytree(project.source, moved, copy_function=shutil.copy)
    shutil.rmtree(project.source)
    project.source = moved
    assert "WARNING" not in project.convert() and project.samples() == before


@pytest.mark.parametrize("system", ["stereo", "pi3", "mvdiff"])
def test_an_output_inside_the_source_is_not_a_source(project):
    project.add("a", "b")
    project.out = project.source / "out"
    project.convert()
    before = project.samples()
    assert "unchanged" in project.convert() and project.samples() == before


@pytest.fixture
def checksummed(monkeypatch) -> list[Path]:
    """The source files that are read for a fingerprint."""
    paths = []
    checksum = disk.checksum
    monkeypatch.setattr(disk, "checksum", lambda it: paths.append(Path(it)) or checksum(it))
    return paths


@with_systems(ALL, "pi3", "mvdiff")
def test_other_files_in_a_source_are_not_read(project, checksummed):
    project.add("a", "b")
    others = [project.source / "a" / name for name in ("video.mp4", "frames/notes.txt")]
    others = [path for path in others if path.parent.exists()]
    for path in others:
        path.write_text("first")
    project.convert()
    before = project.samples()
    for path in others:
        path.write_text("changed")
    assert "unchanged" in project.convert() and project.samples() == before
    assert checksummed and not set(others) & set(checksummed)


@with_systems(["moge", "pi3"])
def test_skipped_frames_are_not_read(project, checksummed):
    if project.system == "moge":
        write_scannet(project.source)
    else:
        project.add("a")
    project.convert("--stride", 2, val=0)
    maps = [path for path in checksummed if path.parent.name == "depth"]
    every = list(project.source.rglob("depth/*"))
    assert len(maps) == len(list(project.out.rglob("*.jpg"))) < len(every)


@pytest.mark.parametrize("system", ["lbm", "pi3"])
def test_a_doubt_about_an_unchanged_source_is_repeated(project, monkeypatch):
    doubt = verdict.Finding("a", np.float32(0.1), "the labels look odd")
    monkeypatch.setattr(verdict, "guard", lambda *_: doubt)
    monkeypatch.setattr(pi3_tool, "examine_each", lambda *_: [doubt])
    project.add("a", "b")
    assert "look odd" in project.convert()
    before = project.samples()
    assert "look odd" in project.convert() and project.samples() == before


@with_systems(["pi3"])
def test_a_damaged_frame_alone_does_not_repeat_the_conversion(project):
    project.add("a")
    (project.source / "a/color/0001.png").write_bytes(b"")
    project.tool(*project.words(val=0))
    before = project.samples()
    project.capsys.readouterr()
    project.tool(*project.words(val=0))
    assert "0001" in "".join(project.capsys.readouterr())
    assert len(list(project.out.glob("a/color/*"))) == 3 and project.samples() == before


# ------------------------------------------------------------------------------ changed sources


@with_systems(ALL, "stereo", "lbm")
def test_a_new_version_converts_everything_again_and_keeps_the_split(project, monkeypatch):
    """A release that mends a converter tells its users to run `convert` again."""
    with monkeypatch.context() as patch:
        patch.setattr("common.tools.convert.__version__", "0.1")
        project.add("b", "c")
        project.convert()
        project.add("z")
        project.convert()
    before = project.contents()
    earlier = shutil.copytree(project.out, project.out.with_name("earlier"), copy_function=os.link)
    output = project.convert()
    assert "unchanged" not in output and "WARNING" not in output
    assert not [name for name in before if (project.out / name).samefile(earlier / name)]
    assert project.contents() == before and not list(project.out.rglob(".set_aside"))
    assert project.system == "mvdiff" or project.held_out() == ["c"]
    renewed = project.samples()
    assert "unchanged" in project.convert() and project.samples() == renewed


@with_systems(["moge", "pi3"], "pi3")
def test_another_stride_is_the_same_recording(project):
    project.add("a", count=13)
    for stride, frames in ((3, 5), (4, 4)):
        project.convert("--stride", stride, val=0)
        assert len(list(project.out.glob("a/**/*.jpg"))) == frames


@with_systems(["mvdiff"])
def test_an_object_depends_only_on_its_own_masks(project):
    def add(name: str) -> None:
        project.add(name)
        for photo in sorted((project.source / name).iterdir()):
            mask = np.pad(np.full((12, 16, 3), 255, np.uint8), ((6, 6), (8, 8), (0, 0)))
            write_image(project.source / f"masks/{name}{photo.name}", mask)
            write_image(photo.with_name(name + photo.name), cv2.imread(str(photo)))
            photo.unlink()

    add("a")
    project.convert()
    add("b")
    assert "1 of 2 sources unchanged" in project.convert()
    smaller = np.pad(np.full((8, 8, 3), 255, np.uint8), ((8, 8), (12, 12), (0, 0)))
    write_image(project.source / "masks/a0000.png", smaller)
    assert "1 of 2 sources unchanged" in project.convert()


@with_systems(["moge", "pi3", "stereo"], "moge")
def test_swapped_files_of_equal_size_and_time_are_noticed(project):
    project.add("a")
    first, second, *_ = maps = sorted(project.source.glob("a/d*/*.npy"))
    np.save(first, np.full((24, 32), 3.0, np.float32))
    for path in maps:
        os.utime(path, (1e9, 1e9))
    project.convert(val=0)
    before = project.contents()
    spare = first.rename(first.with_name("spare"))
    second.rename(first)
    spare.rename(second)
    assert project.convert(val=0) and project.contents() != before


@with_systems(["stereo"])
def test_pairs_that_are_added_to_old_scenes_are_found(project, monkeypatch):
    monkeypatch.setattr("common.files.index.WATCHED", 2)
    project.add(*"abcdef", count=1)
    project.convert(val=0)
    project.add("c", count=2)
    project.convert(val=0)
    assert len(list_pairs(project.out)) == 7


@with_systems(["stereo"])
def test_a_corrected_camera_file_is_noticed(project):
    scene = project.source / "scene"
    for side in ("left", "right"):
        write_image(scene / f"000000.{side}.jpg", np.zeros((24, 32, 3), np.uint8))
    cv2.imwrite(str(scene / "000000.left.depth.png"), np.full((24, 32), 15000, np.uint16))
    contents = []
    for focal in (150, 100):
        settings = {"camera_settings": [{"intrinsic_settings": {"fx": focal}}]}
        (scene / "_camera_settings.json").write_text(json.dumps(settings))
        project.convert(val=0)
        contents.append(project.contents())
    assert contents[0] != contents[1]


@pytest.mark.parametrize("system", ["pi3"])
def test_poses_that_are_repaired_in_place_are_found(project):
    project.add("a", "b")
    pose = project.source / "a/pose/0001.txt"
    good = pose.read_text()
    np.savetxt(pose, np.full((4, 4), np.nan))
    project.convert()
    pose.write_text(good)
    project.convert()
    assert len(list(project.out.glob("a/pose/*"))) == 4

    pose = project.out / "val/b/pose/000001.txt"
    for text, count in (("nan nan nan nan\n" * 4, 3), (good, 4)):
        pose.write_text(text)
        project.tool("index", project.out)
        assert len(pi3_tool.RGBDFolder(project.out / "val").numbers(0)) == count


@with_systems(ALL, "moge", "mvdiff")
def test_a_missing_source_is_reported_and_returns_to_its_side(project):
    project.add("a", "b", "c")
    project.convert()
    before = project.contents()
    project.rename("a", "../away")
    assert "source missing for a" in project.convert()
    project.rename("../away", "a")
    assert "WARNING" not in project.convert() and project.contents() == before


# ------------------------------------------------------------------------------ refusals

# Without them the set would lose its only copy of a recording, or train on held-out images.


@with_systems(ALL, "stereo", "moge")
def test_a_renamed_source_is_refused_until_it_has_its_name_again(project):
    project.add("b", "c", "d")
    project.convert()
    before = project.samples()
    project.rename("d", "a")
    project.assert_refused(r"in.a\b.* d\b")
    project.assert_refused(r"in.a\b.* d\b", "--overwrite")
    project.rename("a", "d")
    assert "WARNING" not in project.convert() and project.samples() == before


@with_systems(["moge", "pi3"], "moge")
def test_a_renamed_source_is_refused_with_another_stride_too(project):
    project.add("a", "b", count=19)
    project.convert("--stride", 2)
    project.rename("b", "c")
    project.assert_refused(r"in.c\b.* b\b", "--stride", 3)


@with_systems(ALL, "lbm", "pi3")
def test_a_renamed_excerpt_is_refused(project):
    project.add("a", "b", count=8)
    project.convert()
    project.cut(range(2, 6), "b")
    project.rename("b", "b_part")
    project.assert_refused(r"in.b_part\b")


@with_systems(["lbm", "moge", "pi3"], "pi3")
def test_overwrite_does_not_give_held_out_images_the_name_of_a_training_source(project):
    project.add("a", "b")
    project.convert()
    shutil.rmtree(project.source / "a")
    project.rename("b", "a")
    project.assert_refused(r"in.a\b.* b\b", "--overwrite")


@with_systems(ALL)
def test_a_new_source_cannot_take_the_name_of_another(project):
    project.add("a", "b")
    project.convert()
    project.add("new")
    project.rename("a", "c")
    project.rename("new", "a")
    project.assert_refused(r"in.a\b.*--overwrite")


@with_systems(ALL, "stereo", "pi3")
@pytest.mark.parametrize("folder", ["in", "elsewhere/in"])
def test_another_recording_needs_overwrite(project, folder):
    project.add("scan")
    project.convert(val=0)
    before = project.contents()
    shutil.rmtree(project.source)
    project.source = project.source.parent / folder
    project.add("other")
    project.rename("other", "scan")
    project.assert_refused("--overwrite", val=0)
    project.convert("--overwrite", val=0)
    assert project.contents().keys() == before.keys() and project.contents() != before


@with_systems(["lbm", "moge"])
def test_other_labels_from_elsewhere_do_not_replace_those_of_a_deleted_source(project):
    project.add("paws")
    project.convert(val=0)
    project.source = project.source.rename(project.source.with_name("second"))
    project.rename("paws", "tail")
    project.relabel("tail")
    project.assert_refused(r"tail.*paws", val=0)


@with_systems(["stereo"])
@pytest.mark.parametrize("has_record", [True, False])
def test_a_part_of_the_source_does_not_replace_the_set(project, has_record):
    project.add("day1", "day2")
    project.convert(val=0)
    if not has_record:
        project.forget_sources()
    project.source /= "day1"
    project.assert_refused("day1", val=0)


@pytest.mark.parametrize("system", ["stereo"])
def test_a_second_source_of_pairs_gets_advice_that_works(project):
    project.add("a", "b")
    project.convert()
    first, project.source = project.source, project.source.with_name("second")
    project.add("c", "d")
    project.assert_refused("subfolders", error=ValueError)
    first.rename(project.source / "first")
    project.out = project.out.with_name("both")
    project.convert()
    assert len(list_pairs(project.out / "train")) == 12


# ------------------------------------------------------------------------------ one at a time


HOLD = (
    "import fcntl, sys; f = open(sys.argv[1], 'a'); fcntl.flock(f, 2); print(flush=True); input()"
)


@contextmanager
def held_by_another_process(folder: Path):
    """It is killed afterwards."""
    (folder / ".written").mkdir(parents=True, exist_ok=True)
    words = [sys.executable, "-S", "-c", HOLD, folder / ".written/lock"]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        holder.stdout.readline()
        try:
            yield
        finally:
            holder.kill()


def everything_in(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize(
    "command",
    [
        "lbm/tools/data.py prepare {data}/lbm/movi_f --out {out}",
        "mvdiff/tools/data.py prepare {data}/mvdiff --resolution 16 --out {out}",
        "stereo/tools/data.py pack {data}/stereo/train {out}",
        "stereo/tools/data.py textures {out} --pairs 1",
    ],
    ids=lambda command: " ".join(command.split()[:2]),
)
def test_a_second_command_is_refused_and_a_killed_one_leaves_no_lock(command, tmp_path):
    data = shutil.copytree(runs.ROOT / "tests/released/data", tmp_path / "data")
    out = tmp_path / "out"
    words = command.format(data=data, out=out).split()
    with held_by_another_process(out):
        before = everything_in(out)
        assert "another command" in runs.script(*words, code=2)
        assert everything_in(out) == before
    runs.script(*words)
    assert len(everything_in(out)) > 1 and not list(out.rglob("lock"))


@pytest.mark.expensive
def test_mvdiff_writes_a_cache_only_once_at_a_time(tmp_path):
    data = shutil.copytree(runs.ROOT / "tests/released/data/mvdiff", tmp_path / "data")
    words = ["mvdiff/tools/data.py", "cache", tmp_path / "cache", "--data", data]
    words += "--config mvdiff/configs/tiny.yaml data.resolution=32 val.objects=0".split()
    runs.script(*words)
    with held_by_another_process(*(tmp_path / "cache").iterdir()):
        assert "another command" in runs.script(*words, code=2)
