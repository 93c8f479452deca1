"""The stored lists of large sets: nothing is overlooked, and the cost of a start does not grow with
the set. Costs are counted in file calls and bytes, at two sizes.
"""

import gzip
import json
import os
import sys
import tracemalloc

import numpy as np
import pytest
from large_sets import LAYOUTS, POSE, add_scenes, age, scenes_of

from common.files import index, packed
from common.files.disk import decode_text, write_bytes
from lbm import readers as lbm_readers
from moge.readers import read_index
from mvdiff.readers import list_objects
from pi3.readers import held_out_parts, open_reader
from stereo.readers import list_pairs


def file_calls(function) -> int:
    """How often a function asks the file system about a path."""
    calls = []
    kinds = (open, os.open, os.stat, os.lstat, os.access, os.mkdir, os.scandir, os.listdir)
    sys.setprofile(lambda _, event, called: event == "c_call" and calls.append(called in kinds))
    try:
        function()
    finally:
        sys.setprofile(None)
    return sum(calls)


@pytest.fixture(autouse=True)
def every_listing_is_slow(monkeypatch):
    """So that it is stored, as that of a large set is."""
    monkeypatch.setattr(index, "SLOW", 0)


@pytest.fixture
def few_watched(monkeypatch):
    """Makes a set of ten scenes a large one."""
    monkeypatch.setattr(index, "WATCHED", 4)


@pytest.mark.usefixtures("few_watched")
@pytest.mark.parametrize("layout", LAYOUTS)
def test_added_scenes_are_found_and_an_unchanged_set_costs_the_same_at_any_size(layout, tmp_path):
    calls = []
    for size in (10, 30):
        root = tmp_path / str(size)
        add_scenes(root, layout, range(size - 1))
        add_scenes(root, layout, [size - 1], "001")
        age(root)
        assert len(scenes_of(root, layout)) == size
        calls.append(file_calls(lambda root=root: scenes_of(root, layout)))
    for_held_out = 0 if LAYOUTS[layout][1] else file_calls(lambda: held_out_parts(root))
    assert 0 < calls[0] == calls[1] <= 40 + for_held_out
    for number, group in enumerate(("000", "001", "002"), size):
        add_scenes(root, layout, [number], group)
        age(root)
        assert len(scenes_of(root, layout)) == number + 1


def test_a_pair_that_is_added_to_any_scene_of_a_quick_set_is_found(tmp_path, monkeypatch):
    monkeypatch.setattr(index, "SLOW", 600)
    monkeypatch.setattr(index, "WATCHED", 2)

    def add_pair(scene: int, name: str) -> None:
        for file in (f"left/{name}.png", f"right/{name}.png", f"disparity/{name}.npy"):
            write_bytes(tmp_path / f"scene{scene}" / file)

    for scene in range(10):
        add_pair(scene, "00")
    age(tmp_path)
    for scene in range(10):
        assert len(list_pairs(tmp_path)) == 10 + scene
        add_pair(scene, "01")


def test_moge_reads_its_index_alone(tmp_path):
    decode_text(b"")  # its first use imports packages
    calls = []
    for size in (10, 10_000):
        root = tmp_path / str(size)
        root.mkdir()
        (root / ".index.txt").write_text("".join(f"{n}\n" for n in range(size)))
        calls.append(file_calls(lambda root=root: read_index(root)))
    assert 0 < calls[0] == calls[1] < 30


@pytest.mark.usefixtures("few_watched")
@pytest.mark.parametrize("layout", ["mvdiff", "stereo", "tartanair", "wai"])
def test_each_of_many_folders_that_hold_scenes_is_watched(layout, tmp_path):
    for group in range(12):
        add_scenes(tmp_path, layout, range(2), f"{group:03d}")
    age(tmp_path)
    assert len(scenes_of(tmp_path, layout)) == 24
    for count, group in enumerate(("001", "002", "007"), 25):
        add_scenes(tmp_path, layout, [2], group)
        assert len(scenes_of(tmp_path, layout)) == count


def test_the_output_says_what_was_checked_and_likely_changes_are_seen(tmp_path, capsys):
    add_scenes(tmp_path, "scannet", range(100))
    unpacked_later = tmp_path / "scans/scene0100_00"
    unpacked_later.mkdir()
    age(tmp_path)
    frames = lambda item: open_reader("scannet", tmp_path).numbers(item)
    assert frames(100) == frames(100) == []
    assert "64 of 200 paths" in capsys.readouterr().out
    add_scenes(tmp_path, "scannet", [100])
    assert frames(100) == [0]
    age(tmp_path)
    assert frames(100) == [0]
    for name in ("color/1.jpg", "pose/1.txt"):  # of the newest scene
        write_bytes(unpacked_later / name, POSE)
    assert frames(100) == [0, 1]


def test_a_scene_that_arrives_during_the_listing_is_found_at_the_next_start(tmp_path):
    def find():
        names = sorted(os.listdir(tmp_path))
        if names == ["a"]:
            (tmp_path / "b").mkdir()
            os.utime(tmp_path, ns=(index.time.time_ns(),) * 2)  # file times lag by a tick
        return names, [tmp_path]

    (tmp_path / "a").mkdir()
    assert list(index.listed(tmp_path, "samples", find)) == ["a"]
    assert list(index.listed(tmp_path, "samples", find)) == ["a", "b"]


def test_the_index_of_a_released_version_is_renewed(tmp_path):
    """Its times were those of every k-th folder, so it may lack scenes though they all agree."""
    add_scenes(tmp_path, "scannet", range(2))
    index.keep(tmp_path)
    first = open_reader("scannet", tmp_path).found[0]
    path = tmp_path / ".index" / "scannet.txt"
    stored = json.loads(path.read_text())
    header = json.dumps({"code": "537fcd9e6579e349", "times": stored["times"]})
    path.write_text(f"{header}\n{first}\n")
    assert len(open_reader("scannet", tmp_path)) == 2


def test_a_layout_is_recognised_behind_any_number_of_other_folders(tmp_path):
    for layout in ("lbm", "mvdiff"):
        for number in range(20):
            (tmp_path / layout / f"{number:03d}").mkdir(parents=True)
        add_scenes(tmp_path / layout, layout, [7000], "700")
    assert "7000" in lbm_readers.list_sequences(tmp_path / "lbm")
    assert list(list_objects(tmp_path / "mvdiff")) == ["7007000"]


def test_the_list_of_co3d_is_read_once_and_in_pieces(tmp_path, monkeypatch):
    read = []

    class Counted(np.ndarray):
        def __getitem__(self, part):
            piece = np.asarray(self)[part]
            read.append(piece.size)
            return piece

    monkeypatch.setattr(packed, "mapped_or_read", lambda mapped, _: mapped().view(Counted))
    monkeypatch.setattr(packed, "_PIECE", 2**14)
    view = {"R": [[np.pi] * 3] * 3, "T": [np.pi] * 3, "intrinsics_format": "ndc_isotropic"}
    view |= {"focal_length": [2, 2], "principal_point": [0, 0]}
    peaks = []
    for size in (500, 2000):
        root = tmp_path / str(size)
        frames = []
        for number in range(size):
            image = {"path": f"cup/{number % 4}/images/{number}.jpg"}
            frames.append({"sequence_name": number % 4, "image": image, "viewpoint": view})
        write_bytes(root / "cup/frame_annotations.jgz", gzip.compress(json.dumps(frames).encode()))
        open_reader("co3d", root)
        read.clear()
        tracemalloc.start()
        reader = open_reader("co3d", root)
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
        assert sum(read) == reader.found.path.stat().st_size > 250 * size
        assert len(reader) == 4 and len(reader.numbers(3)) == size // 4
    assert peaks[1] - peaks[0] < 10 * 1500  # bytes for each further frame
