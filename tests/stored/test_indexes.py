"""The index that a released version has written is used as it is: a new scan can take hours.

tests/released/indexes.py wrote what is opened.
"""

import hashlib
import json
import shutil
from pathlib import Path

import pytest
from runs import ROOT

HERE = ROOT / "tests" / "released"
from archives import INDEXES
from indexes import LAYOUTS, NEWER, TIME, listing, set_times

pytestmark = pytest.mark.expensive

CASES = [(version, it) for version in INDEXES for it in LAYOUTS if it not in NEWER.get(version, ())]


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory) -> Path:
    home = tmp_path_factory.mktemp("indexes")
    for version in INDEXES:
        shutil.unpack_archive(HERE / version / "indexes.tar.xz", home / version, filter="data")
    return home


def files_in(*folders: Path) -> dict[Path, tuple[int, bytes]]:
    paths = [path for folder in folders for path in folder.rglob("*") if path.is_file()]
    return {path: (path.stat().st_mtime_ns, path.read_bytes()) for path in paths}


@pytest.mark.parametrize("version, layout", CASES)
def test_an_index_is_used_until_its_set_changes(version, layout, unpacked, tmp_path, monkeypatch):
    """In ROOT/.index, and in the user's cache, where it lies if the set has no such folder."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    root = unpacked / version / layout
    expected = json.loads((root.parent / "listed.json").read_text())[layout]
    cached = tmp_path / "vision_data" / hashlib.sha256(f"{root} ".encode()).hexdigest()[:16]

    before = files_in(root / ".index", tmp_path)  # a listing would write the header again
    assert listing(layout, root) == expected != []
    assert files_in(root / ".index", tmp_path) == before != {}

    shutil.move(root / ".index", cached)
    set_times(root)
    before = files_in(tmp_path)
    assert listing(layout, root) == expected
    assert files_in(tmp_path) == before

    set_times(root, TIME + 1)  # a new scan finds the same
    assert listing(layout, root) == expected
    assert files_in(tmp_path) != before


@pytest.mark.parametrize("version, suffixes", INDEXES.items())
def test_both_layouts_of_an_index_are_stored(version, suffixes, tmp_path):
    shutil.unpack_archive(HERE / version / "indexes.tar.xz", tmp_path, filter="data")
    for folder in tmp_path.glob("*/.index"):
        assert sorted(path.suffix for path in folder.iterdir()) == suffixes, folder
