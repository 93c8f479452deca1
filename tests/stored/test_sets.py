"""Sets that a released version has converted, prepared or labelled are read whole, also after they
have been packed. tests/released/converted.py and results.py wrote what is opened.
"""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from runs import ROOT, script
from videos import difference

from common.files import packed, storage
from common.tools.commands import pack
from lbm import readers as lbm
from moge import readers as moge
from mvdiff import readers as mvdiff
from pi3.readers import open_reader
from stereo import readers as stereo

HERE = ROOT / "tests" / "released"
from archives import all_stored, stored_by


@pytest.fixture(autouse=True)
def no_open_packs(monkeypatch):
    monkeypatch.setattr(packed, "PACKED", {})


def unpack(version: str, system: str, archive: str, home: Path) -> Path:
    shutil.unpack_archive(HERE / version / system / f"{archive}.tar.xz", home, filter="data")
    return home


def clips_of(root: Path) -> list:
    folders = [root / name for name in lbm.list_sequences(root)]
    tracks = map(lbm.load_tracks, folders)
    return [
        (lbm.load_frames(folder, coords.shape[1]), coords, hidden)
        for folder, (coords, hidden, _) in zip(folders, tracks, strict=True)
    ]


def pairs_of(root: Path) -> list:
    return [stereo.read_files(pair) for pair in stereo.list_pairs(root)]


def instances_of(root: Path) -> list:
    instances = [moge.read_instance(root / name) for name in moge.read_index(root)]
    return [(it["image"], it["depth"], it["intrinsics"]) for it in instances]


def frames_of(root: Path) -> list:
    reader = open_reader("folder", root)
    return [(reader.name(item), n) for item in range(len(reader)) for n in reader.numbers(item)]


def objects_of(root: Path, views: tuple[str, ...] = ("front",), resolution: int = 16) -> list:
    names = list(mvdiff.list_objects(root))
    source = mvdiff.Renderings(root, names, views, resolution)
    return [source.read(name, dict.fromkeys(views, ("color",))) for name in names]


# {system: (its reader, the folder in the set, a pattern that matches one file of each sample)}
CONVERTED = {
    "lbm": (clips_of, "kubric", "*/*.npy"),
    "stereo": (pairs_of, "", "**/left/rgb/*"),
    "moge": (instances_of, "", "**/depth.png"),
    "pi3": (frames_of, "", "*/pose/*"),
    "mvdiff": (objects_of, "", "**/rgb_000_front.*"),
}


def in_a_pack(root: Path, home: Path) -> Path:
    pack(root, home / "packed")
    return storage.open_root(home / "packed")


@pytest.mark.parametrize("system, version", all_stored("converted.tar.xz"))
def test_a_converted_set_is_read_whole(system, version, tmp_path):
    read, folder, pattern = CONVERTED[system]
    root = unpack(version, system, "converted", tmp_path) / "set"
    samples = read(root / folder)
    assert len(samples) == len(list((root / folder).glob(pattern))) > 0
    np.testing.assert_equal(read(in_a_pack(root, tmp_path) / folder), samples)


@pytest.mark.parametrize("version", stored_by("lbm", "results.tar.xz")[1:])
def test_prepared_clips_are_read_without_their_originals(version, tmp_path):
    home = unpack(version, "lbm", "results", tmp_path)
    ((frames, coords, hidden),) = clips_of(home / "converted" / "kubric")
    shutil.rmtree(home / "converted")
    for root in (home / "prepared", in_a_pack(home / "prepared", home)):
        (found,) = clips_of(root)
        assert difference(found[0], frames) < 3  # stored as JPEG
        np.testing.assert_equal(found[1:], (coords, hidden))


@pytest.mark.parametrize("version", stored_by("mvdiff", "results.tar.xz"))
def test_prepared_objects_equal_their_renderings(version, tmp_path):
    prepared = unpack(version, "mvdiff", "results", tmp_path) / "prepared"
    views = tuple(json.loads((prepared / "pack.json").read_text())["views"])
    expected = objects_of(HERE / "data" / "mvdiff", views)
    assert len(expected) == 2
    for root in (prepared, in_a_pack(prepared, tmp_path)):
        np.testing.assert_equal(objects_of(root, views), expected)


@pytest.mark.parametrize("system, read", [("stereo", pairs_of), ("moge", instances_of)])
def test_the_labels_of_infer_give_a_data_set(system, read, tmp_path):
    root = unpack(stored_by(system, "results.tar.xz")[-1], system, "results", tmp_path) / "labels"
    if system == "moge":  # whose labels are frames
        script("moge/tools/data.py", "convert", root, tmp_path / "set")
        root = tmp_path / "set"
    assert [sample[0].shape for sample in read(root)] == [(32, 64, 3)] * 3


def test_a_pack_holds_the_set_that_was_packed(tmp_path):
    home = unpack(stored_by("stereo", "stored.tar.xz")[-1], "stereo", "stored", tmp_path)
    root = storage.open_root(home / "set")
    names, _ = storage.walk(root)
    assert len(names) == json.loads((home / "set" / "shards.json").read_text())["files"] > 0
    shutil.unpack_archive(home / "set" / "00000.tar", tmp_path / "plain", filter="data")
    for name in names:
        assert storage.read_bytes(root / name) == (tmp_path / "plain" / name).read_bytes()
