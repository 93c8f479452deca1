"""`convert` loses no finished sample, keeps the split, and reads only what it converts."""

import errno
import json
import os
import shutil
import signal
import subprocess
import sys
import zlib
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import cv2
import numpy as np
import pytest
import runs
from pi3_scenes import write_scannet
from PIL import Image
from repetitions import one_of
from sources import ALL, OPTIONS, SPLITTING, relabel
from sources import project as project

from common import options
from common.files import disk, outputs
from common.files.outputs import locked
from common.images import write_image
from common.overlap import HeldOut, SampleFiles
from common.run_data import Opened
from moge.tools import _lists
from moge.tools import data as moge_tool

HOLD = (
    "import fcntl, sys; f = open(sys.argv[1], 'a'); fcntl.flock(f, 2); print(flush=True); input()"
)


def with_systems(systems, *kept):
    return pytest.mark.parametrize("system", one_of(systems, *kept))


def everything_in(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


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


@pytest.fixture
def checksummed(monkeypatch) -> list[Path]:
    """The source files that are read for a fingerprint."""
    paths = []
    checksum = disk.checksum
    monkeypatch.setattr(disk, "checksum", lambda it: paths.append(Path(it)) or checksum(it))
    return paths


# ------------------------------------------------------------------------------ one at a time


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
        assert "is being written by another command" in runs.script(*words, code=2)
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
        assert "is being written by another command" in runs.script(*words, code=2)


def test_a_file_system_without_locks_works(tmp_path, monkeypatch, capsys):
    def unsupported(*_):
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr("fcntl.flock", unsupported)
    with locked(tmp_path / "new/out"):
        assert "is not locked" in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


def test_a_lock_file_that_cannot_be_opened_still_refuses(tmp_path, monkeypatch):
    """As on SMB, while another machine has the lock."""
    denied = PermissionError(errno.EACCES, "Permission denied")
    monkeypatch.setattr("filelock.FileLock.acquire", mock.Mock(side_effect=denied))
    for lock in (disk.locking_run, locked):
        with pytest.raises((ValueError, PermissionError)), lock(tmp_path):
            pass


# ------------------------------------------------------------------------------ the only copy


@with_systems(ALL, "stereo", "pi3")
@pytest.mark.parametrize("folder", ["in", "elsewhere/in"])
def test_another_recording_needs_overwrite(project, folder, monkeypatch):
    project.add("scan")
    project.convert(val=0)
    before = project.contents()
    shutil.rmtree(project.source)
    project.source = project.source.parent / folder
    project.add("other")
    (project.source / "other").rename(project.source / "scan")
    with pytest.raises(ValueError, match="--overwrite"):
        project.convert(val=0)
    assert project.contents() == before
    monkeypatch.setitem(OPTIONS, project.system, [*OPTIONS.get(project.system, []), "--overwrite"])
    project.convert(val=0)
    assert project.contents().keys() == before.keys() and project.contents() != before


@with_systems(["moge", "pi3"], "pi3")
def test_another_stride_is_the_same_recording(project, monkeypatch):
    project.add("a", count=13)
    for stride, frames in ((3, 5), (4, 4)):
        monkeypatch.setitem(OPTIONS, project.system, ["--stride", stride])
        project.convert(val=0)
        assert len(list(project.out.glob("a/**/*.jpg"))) == frames


@with_systems(["stereo"], "stereo")
@pytest.mark.parametrize("has_record", [True, False])
def test_a_part_of_the_source_does_not_replace_the_set(project, has_record):
    project.add("day1", "day2")
    project.convert(val=0)
    before = project.samples()
    if not has_record:
        (project.out / ".written/sources.jsonl").unlink()
    project.source /= "day1"
    with pytest.raises(outputs.InTheWay, match="day1"):
        project.convert(val=0)
    assert project.samples() == before


@with_systems(["stereo"], "stereo")
def test_a_set_that_was_killed_while_files_moved_survives_wrong_commands(project, monkeypatch):
    project.add("a")
    project.convert(val=0)
    before = project.contents()
    relabel("stereo", project.source / "a", 3.0)
    if child := os.fork():
        os.waitpid(child, 0)
    else:
        outputs._move = lambda *_: os.kill(os.getpid(), signal.SIGKILL)
        try:
            project.convert(val=0)
        finally:
            os._exit(1)
    monkeypatch.setitem(OPTIONS, "stereo", ["--codec", "div:0.001"])
    for _ in range(2):
        with pytest.raises(ValueError, match="no valid disparity"):
            project.convert(val=0)
        assert project.contents() == before


@pytest.mark.expensive
def test_the_labels_of_a_clip_are_identified_by_all_its_frames(tmp_path):
    for mouse in (1, 2):
        for frame in range(2):
            image = np.full((32, 32, 3), 50 * mouse * frame, np.uint8)
            write_image(tmp_path / f"mouse{mouse}/cam/frames/{frame}.png", image)
    for mouse, code in ((1, 0), (2, 2)):
        words = [tmp_path / f"mouse{mouse}/cam/frames", "--out", tmp_path / f"out{mouse}"]
        words += ["--labels", tmp_path / "labels", *"--checkpoint small --grid 1".split()]
        output = runs.script("lbm/infer.py", *words, "--no_video", code=code)
    assert "was made from" in output


@pytest.mark.expensive
def test_labels_of_0_13_refuse_other_frames_until_overwrite(tmp_path):
    archive = runs.ROOT / "tests/released/d2b4151/lbm/results.tar.xz"
    shutil.unpack_archive(archive, tmp_path, filter="data")
    moved = (tmp_path / "in").rename(tmp_path / "moved")
    other = shutil.copytree(moved / "right", tmp_path / "other/left")
    words = ["--labels", tmp_path / "labels", *"--checkpoint small --grid 1 --no_video".split()]
    output = runs.script("lbm/infer.py", other, "--out", tmp_path / "out1", *words, code=2)
    assert "was made from" in output
    runs.script("lbm/infer.py", moved / "left", "--out", tmp_path / "out2", *words, "--overwrite")


@pytest.mark.expensive
def test_stereos_export_keeps_the_comments_of_a_config_beside_it(tmp_path):
    export = "stereo/tools/convert.py", "-i", "small", "-o", tmp_path / "model.pth"
    runs.script(*export)
    config = tmp_path / "cfg.yaml"
    complete = config.read_text()
    texts = [f"# note {n}\n" + complete.replace("mixed_precision: true\n", "") for n in range(2)]
    for text in texts:
        config.write_text(text)
        assert "cfg.yaml.unused" in runs.script(*export) and config.read_text() == complete
    config.write_text(f"# complete\n{complete}")
    runs.script(*export)
    found = [path.read_text() for path in sorted(tmp_path.glob("cfg.yaml*"))]
    assert found == [f"# complete\n{complete}", *texts]


# ------------------------------------------------------------------------------ what is read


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


@with_systems(["moge", "pi3"], "moge", "pi3")
def test_skipped_frames_are_not_read(project, checksummed, monkeypatch):
    if project.system == "moge":
        write_scannet(project.source)
    else:
        project.add("a")
    monkeypatch.setitem(OPTIONS, project.system, ["--stride", 2])
    project.convert(val=0)
    maps = [path for path in checksummed if path.parent.name == "depth"]
    every = list(project.source.rglob("depth/*"))
    assert len(maps) == len(list(project.out.rglob("*.jpg"))) < len(every)


@with_systems(["mvdiff"], "mvdiff")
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


@with_systems(["stereo"], "stereo")
def test_pairs_that_are_added_to_old_scenes_are_found(project, monkeypatch):
    monkeypatch.setattr("common.files.index.WATCHED", 2)
    project.add(*"abcdef", count=1)
    project.convert(val=0)
    project.add("c", count=2)
    assert "7 pairs for training" in project.convert(val=0)


@with_systems(["stereo"], "stereo")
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


@pytest.mark.parametrize("ending", ["bmp", "tiff", "ppm"])
def test_uncompressed_images_with_equal_middle_rows_differ(ending, tmp_path):
    image = np.zeros((200, 200, 3), np.uint8)
    for number in range(2):
        image[0] = number
        Image.fromarray(image).save(tmp_path / f"{number}.{ending}")
    assert len({disk.image_id(path) for path in tmp_path.iterdir()}) == 2


def test_a_run_of_0_13_still_knows_its_uncompressed_images(tmp_path):
    """That version stored the checksum of the middle 16 KB."""
    for number in range(2):
        Image.new("RGB", (200, 200), number).save(tmp_path / f"{number}.bmp")
    content = (tmp_path / "1.bmp").read_bytes()
    stored = len(content), zlib.crc32(content[len(content) // 2 - 8192 :][:16384])
    files = SampleFiles(2, lambda: [(name, tmp_path / f"{name}.bmp") for name in "01"])
    lines = []
    opened = Opened("--data", None, list, lambda: "01", files=files)
    HeldOut("evaluation", [opened], lines.append).check_earlier([stored], "before")
    assert "1 of 2 evaluation samples were trained on before, such as 1," in "".join(lines)


# ------------------------------------------------------------------------------ the split


@with_systems(["lbm", "stereo", "pi3"], "pi3")
def test_a_forgotten_val_that_is_stopped_in_time_moves_nothing(project, monkeypatch):
    def stop(*_, **__):
        raise KeyboardInterrupt

    project.add("b", "c")
    project.convert()
    project.add("z")
    project.convert()
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(outputs.Outputs, "resuming", stop)
        project.convert(val=0)
    assert "WARNING" not in project.convert() and project.held_out() == ["c"]


@with_systems(SPLITTING, "lbm", "moge")
def test_an_emptied_folder_is_split_anew(project):
    project.add("a", "b", "c")
    project.convert()
    for path in project.out.glob("[!.]*"):
        (shutil.rmtree if path.is_dir() else os.unlink)(path)
    shutil.rmtree(project.source / "c")
    project.add("d")
    project.convert()
    assert project.held_out() == ["d"]


@with_systems(["lbm", "pi3"], "lbm")
def test_a_raised_val_acts_on_a_set_that_began_with_one_recording(project):
    project.add("a", count=8)
    project.convert()
    (project.out / ".written/sources.jsonl").unlink()
    project.add("b", "c", "d")
    project.convert(val=2)
    assert project.held_out() == ["c", "d"]


@with_systems(["moge"], "moge")
@pytest.mark.parametrize("has_record", [True, False])
def test_edited_lists_stay(project, has_record):
    project.add("a", "b")
    project.convert()
    if not has_record:
        (project.out / ".written/sources.jsonl").unlink()
    edited = {file: lines[:0:-1] for file, lines in _lists.read_lists(project.out).items()}
    for file, lines in edited.items():
        _lists.write_lines(project.out / file, lines)
    project.convert()
    assert _lists.read_lists(project.out) == edited
    project.add("a", count=5)
    project.convert()
    assert _lists.read_lists(project.out)[".train.txt"] == [f"a/000{n}" for n in range(1, 5)]


@with_systems(["moge"], "moge")
def test_instances_of_an_interrupted_command_are_listed_by_the_next(project, monkeypatch):
    def stop(*_, **__):
        raise KeyboardInterrupt

    project.add("a", "b")
    project.convert()
    project.add("a", "c", count=5)
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(_lists, "split_sources", stop)
        project.convert()
    assert "10 instances for training" in project.convert()


@with_systems(["moge"], "moge")
def test_index_keeps_a_held_out_scene_that_was_away(project):
    project.add("a", "b")
    project.convert()
    before = _lists.read_lists(project.out)
    away = (project.out / "b").rename(project.out.with_name("away"))
    runs.call(moge_tool.main, "index", project.out)
    assert "b/0000, b/0001, b/0002, b/0003 not found" in project.capsys.readouterr().out
    away.rename(project.out / "b")
    runs.call(moge_tool.main, "index", project.out)
    assert _lists.read_lists(project.out) == before


@with_systems(["moge"], "moge")
def test_a_training_scene_that_was_away_for_index_is_named_as_unused(project, monkeypatch):
    project.add("a", "b", "c")
    project.convert()
    away = (project.out / "a").rename(project.out.with_name("away"))
    runs.call(moge_tool.main, "index", project.out)
    away.rename(project.out / "a")
    monkeypatch.setitem(OPTIONS, "moge", ["--overwrite"])
    (warning,) = [line for line in project.convert().splitlines() if "WARNING" in line]
    assert ".train.txt" in warning and "a/0000" in warning


@with_systems(["pi3"], "pi3")
def test_overwrite_continues_only_the_sources_that_were_interrupted(project, monkeypatch):
    project.add("a")
    project.convert(val=0)
    (project.out / ".written/unfinished").write_text('"other"\n')
    monkeypatch.setitem(OPTIONS, "pi3", ["--overwrite"])
    assert "unchanged" not in project.convert(val=0)


def test_an_empty_list_turns_a_file_option_off():
    assert options.value_of("data.exclude", "[]") is options.value_of("data.cache", "0") is False
    assert options.value_of("checkpoint", "0") == "0"
