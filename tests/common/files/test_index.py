"""common/files/index.py: a large set is listed once, several jobs can share its index, and an
outage of the disk is never stored in it.
"""

import errno
import json
import os
import shutil
import tempfile
import textwrap
from functools import partial
from pathlib import Path

import pytest
import runs
from large_sets import add_scenes, age, scenes_of

from common.files import disk, index, storage
from common.rgbd.co3d import co3d_sequences
from pi3.readers import open_reader


def test_a_slow_set_is_looked_through_once_and_again_when_it_changed(tmp_path, monkeypatch):
    monkeypatch.setattr(index, "SLOW", 0)
    calls = []

    def find():
        calls.append(1)
        names = storage.list_folders(tmp_path)
        return names, [tmp_path, *(tmp_path / name for name in names)]

    (tmp_path / "a").mkdir()
    assert list(index.listed(tmp_path, "samples", find)) == ["a"]
    assert list(index.listed(tmp_path, "samples", find)) == ["a"] and len(calls) == 1
    (tmp_path / "b").mkdir()
    assert list(index.listed(tmp_path, "samples", find)) == ["a", "b"] and len(calls) == 2
    (tmp_path / "b" / "deeper.png").touch()
    index.listed(tmp_path, "samples", find)
    assert len(calls) == 3
    index.forget(tmp_path)
    index.listed(tmp_path, "samples", find)
    assert len(calls) == 4


@pytest.mark.parametrize("is_kept", [False, True])
def test_a_quick_set_is_listed_at_every_start_unless_it_keeps_an_index(is_kept, tmp_path):
    if is_kept:
        index.keep(tmp_path)
    assert list(index.listed(tmp_path, "samples", lambda: (["a"], []))) == ["a"]
    found = index.listed(tmp_path, "samples", lambda: (["a", "b"], []))
    assert list(found) == (["a"] if is_kept else ["a", "b"])


def test_only_a_new_version_number_discards_an_index(tmp_path):
    index.keep(tmp_path)
    listed = lambda line, version: index.listed(tmp_path, "samples", lambda: ([line], []), version)
    assert [listed(*it)[0] for it in zip("abcde", (1, 1, 2, 2, 1), strict=True)] == list("aacce")


def test_nothing_is_written_to_a_data_set_unasked(tmp_path, monkeypatch):
    """The list of samples is kept in the user's folder, or with `index` beside the data; that of an
    earlier version is still used.
    """
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "home"))
    root = tmp_path / "set"
    (root / "a").mkdir(parents=True)
    find = lambda: (storage.list_folders(root), [root])
    assert list(index.listed(root, "samples", find)) == ["a"]
    assert os.listdir(root) == ["a"] and len(list((tmp_path / "home").rglob("samples.txt"))) == 1
    index.keep(root)
    assert list(index.listed(root, "samples", find)) == ["a"]
    assert (root / ".index" / "samples.txt").exists()
    (tmp_path / "home" / "vision_data").rename(tmp_path / "gone")
    (tmp_path / "home" / "vision_data").write_text("")  # no folder can be made here
    shutil.rmtree(root / ".index")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    assert list(index.listed(root, "samples", find)) == ["a"] and os.listdir(root) == ["a"]


def test_a_copy_of_a_set_is_looked_through_when_it_changes(tmp_path, monkeypatch):
    monkeypatch.setattr(index, "SLOW", 0)

    def samples(root):
        return list(index.listed(root, "samples", lambda: (storage.list_folders(root), [root])))

    for name in "ab":
        (tmp_path / "set" / name).mkdir(parents=True)
    assert samples(tmp_path / "set") == ["a", "b"]
    shutil.copytree(tmp_path / "set", tmp_path / "copy")
    (tmp_path / "copy" / "b").rmdir()
    assert samples(tmp_path / "copy") == ["a"] and samples(tmp_path / "set") == ["a", "b"]


def test_ranks_wait_for_the_one_that_looks(tmp_path):
    """Longer than the time-out of collectives."""
    script = tmp_path / "script.py"
    script.write_text(
        textwrap.dedent("""
        import sys, time
        from pathlib import Path
        from common import dist
        from common.files import index
        dist.start(timeout=1)
        root = Path(sys.argv[1])
        def find():
            time.sleep(1.3)
            open(root / "calls", "a").write("x")
            return ["a", "b"], []
        assert list(index.listed(root, "samples", find)) == ["a", "b"]
        dist.finish()
        """)
    )
    runs.run(script, tmp_path, ranks=2, PYTHONPATH=str(runs.ROOT))
    assert (tmp_path / "calls").read_text() == "x"


# ------------------------------------------------------------------------------ network disks


def failing(function, path: Path):
    """`function` on a disk that fails for one path."""

    def call(target, *arguments, **options):
        if str(target) == str(path):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return function(target, *arguments, **options)

    return call


@pytest.mark.parametrize(
    ("layout", "name", "call"),
    [
        ("scannet", "color", "scandir"),
        ("scannet", "color", "stat"),
        ("wai", "scene_meta.json", "stat"),
    ],
)
def test_an_outage_ends_a_listing_and_is_not_stored(layout, name, call, tmp_path, monkeypatch):
    add_scenes(tmp_path, layout, range(3))
    index.keep(tmp_path)
    age(tmp_path)
    with monkeypatch.context() as patch, pytest.raises(OSError, match=os.strerror(errno.EIO)):
        patch.setattr(os, call, failing(getattr(os, call), min(tmp_path.rglob(name))))
        open_reader(layout, tmp_path)
    reader = open_reader(layout, tmp_path)
    assert len(reader) == 3 and all(map(reader.numbers, range(3)))


def test_a_folder_on_a_failing_disk_is_not_taken_for_missing(tmp_path, monkeypatch):
    assert not storage.is_dir(tmp_path / "missing")
    with monkeypatch.context() as patch, pytest.raises(OSError):
        patch.setattr(os, "stat", failing(os.stat, tmp_path))
        storage.is_dir(tmp_path)


def test_an_unreadable_split_of_co3d_is_not_taken_for_none(tmp_path, monkeypatch):
    splits = tmp_path / "set_lists.json"
    splits.write_text('{"train": []}')
    monkeypatch.setattr(os, "stat", failing(os.stat, splits))
    monkeypatch.setattr(Path, "read_bytes", failing(Path.read_bytes, splits))
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        co3d_sequences([], splits, "train")


def test_a_job_can_start_while_its_index_is_forgotten(tmp_path, monkeypatch):
    monkeypatch.setattr(index, "SLOW", 0)
    add_scenes(tmp_path, "scannet", range(2))
    age(tmp_path)
    open_reader("scannet", tmp_path)
    times_of = index.times_of
    monkeypatch.setattr(index, "times_of", lambda *it: index.forget(tmp_path) or times_of(*it))
    assert len(open_reader("scannet", tmp_path)) == 2


@pytest.mark.parametrize("is_shared", [False, True], ids=["in the cache", "in the set"])
@pytest.mark.parametrize(
    "event", ["index", pytest.param("check", marks=pytest.mark.expensive), "new scene", "new time"]
)
def test_a_mapped_list_is_neither_replaced_nor_removed(event, is_shared, tmp_path):
    """On NFS, either would end the jobs on other machines with SIGBUS."""
    root = tmp_path / "set"
    add_scenes(root, "scannet", range(2))
    if is_shared:
        index.keep(root)
    age(root)
    mapped = open_reader("scannet", root).found  # so no other file can get its inode
    before = mapped.path.stat().st_ino, mapped.path.read_bytes()

    if event == "index":
        runs.script("pi3/tools/data.py", "index", root)
    elif event == "check":  # it fails, as these scenes have no real images
        runs.script("pi3/tools/data.py", "check", root, "--out", tmp_path / "check.png", code=1)
    elif event == "new scene":
        add_scenes(root, "scannet", [2])
    else:
        os.utime(root / "scans")

    assert len(open_reader("scannet", root)) == 2 + (event == "new scene")
    assert (mapped.path.stat().st_ino, mapped.path.read_bytes()) == before


@pytest.mark.parametrize("damage", [Path.unlink, partial(Path.write_bytes, data=b"x\n")])
def test_indexing_again_restores_a_lost_or_damaged_list(damage, tmp_path, monkeypatch):
    monkeypatch.setattr(index, "SLOW", 0)
    find = lambda: (["a", "b"], [])
    damage(index.listed(tmp_path, "samples", find).path)
    if damage is not Path.unlink:
        index.forget(tmp_path)
    assert list(index.listed(tmp_path, "samples", find)) == ["a", "b"]


def test_two_jobs_with_one_process_id_can_index_the_same_set(tmp_path):
    other = []

    def interrupted():
        yield "a"
        other.append(index.listed(tmp_path, "samples", lambda: (["a", "b"], [])))
        other.append(other[0].path.stat().st_ino)
        yield "b"

    lines = index.listed(tmp_path, "samples", lambda: (interrupted(), []))
    assert list(lines) == list(other[0]) == ["a", "b"]
    assert lines.path.stat().st_ino == other[1]
    assert sorted(it.suffix for it in lines.path.parent.iterdir()) == [".list", ".txt"]


# ------------------------------------------------------------------------------ released versions


# Each file that defines a `find` for `index.listed`, and the hash that 0.18 to 0.22 stored for it
HASHES = {
    "common/rgbd/co3d.py": "53a7fa645fa2d829",
    "common/rgbd/hypersim.py": "10290df9daf39b65",  # newer than 0.19: its first hash
    "common/rgbd/scannet.py": "537fcd9e6579e349",
    "common/rgbd/scenes.py": "d1c094835ba038fb",
    "common/rgbd/tartanair.py": "f677d034e52a31d6",
    "lbm/readers.py": "c6d3cb7617b9be4d",
    "mvdiff/readers.py": "3f41a5c44537f604",
    "pi3/layouts/folder.py": "cef896a3b4ae21e6",
    "pi3/layouts/listed.py": "812c0b8073bfef1a",
    "stereo/readers.py": "6e923a972e5bc023",
}
# {layout: the file of its reader, the name that 0.18 gave its index}
NAMES = {
    "lbm": ("lbm/readers.py", "sequences.txt"),
    "mvdiff": ("mvdiff/readers.py", "objects_1391876e63685b7d.txt"),
    "stereo": ("stereo/readers.py", "auto_8baa0647.txt"),
    "sceneflow": ("stereo/readers.py", "auto_8baa0647.txt"),
    "tartanair": ("common/rgbd/tartanair.py", "tartanair.txt"),
    "scannet": ("common/rgbd/scannet.py", "scannet.txt"),
    "folder": ("pi3/layouts/folder.py", "folder.txt"),
    "wai": ("common/rgbd/scenes.py", "wai_depth.txt"),
    "re10k": ("pi3/layouts/listed.py", "realestate10k_train.txt"),
}


def write_as_0_18(path: Path, code: str, lines, times: dict) -> None:
    header = {"code": code, "held_out": None, "times": times, "unwatched": 0}
    header |= {"unreachable": [], "links": []}
    disk.write_bytes(path, *(f"{line}\n".encode() for line in (json.dumps(header), *lines)))


def write_as_0_22(path: Path, code: str, lines, times: dict) -> None:
    stored = path.with_suffix(".00000000.list")
    header = {"code": "", "finder": code, "lines": stored.name, "held_out": None, "times": times}
    header |= {"unwatched": 0, "unreachable": [], "links": []}
    disk.write_bytes(path, f"{json.dumps(header)}\n".encode())
    disk.write_bytes(stored, *(f"{line}\n".encode() for line in (path.name, *lines)))


@pytest.mark.parametrize("write", [write_as_0_18, write_as_0_22])
@pytest.mark.parametrize("file", HASHES)
def test_a_released_hash_stands_for_version_1(file, write, tmp_path):
    """A new scan can take hours. But any other hash is that of a reader that someone has edited."""

    def listed(code: str, version: int) -> list[str]:
        write(tmp_path / ".index/samples.txt", code, ["a", "b"], {})
        return list(index.listed(tmp_path, "samples", lambda: (["scanned again"], []), version))

    assert listed(HASHES[file], 1) == ["a", "b"]
    assert listed(HASHES[file], 2) == listed(16 * "0", 1) == ["scanned again"]


@pytest.mark.parametrize("layout", NAMES)
def test_a_reader_finds_its_index_of_0_18_and_still_sees_new_scenes(layout, tmp_path):
    file, name = NAMES[layout]
    path = tmp_path / ".index" / name
    add_scenes(tmp_path, layout, range(2))
    index.keep(tmp_path)
    age(tmp_path)
    scenes_of(tmp_path, layout)
    header = json.loads(path.read_text())
    stored = path.with_name(header["lines"])
    write_as_0_18(path, HASHES[file], stored.read_text().splitlines()[1:], header["times"])
    stored.unlink()

    assert len(scenes_of(tmp_path, layout)) == 2
    assert list(path.parent.iterdir()) == [path]
    add_scenes(tmp_path, layout, [2])
    assert len(scenes_of(tmp_path, layout)) == 3


def test_0_18_does_not_take_a_new_index_for_an_empty_one(tmp_path):
    """It reads the samples from NAME.txt itself if "code" is the hash of its reader."""
    add_scenes(tmp_path, "scannet", range(2))
    index.keep(tmp_path)
    open_reader("scannet", tmp_path)
    header = json.loads((tmp_path / ".index/scannet.txt").read_text())
    assert header["code"] != HASHES["common/rgbd/scannet.py"]
