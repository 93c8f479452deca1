"""Odd names survive score tables, lists of names and moge's index, and are never formulas."""

import csv
import json
import os
import re
from pathlib import Path

import pytest

from common.files import storage
from common.files.disk import write_bytes
from common.files.tables import kept_rows, read_names
from common.tools.check import write_names
from common.tools.results import write_results
from moge import readers

NAMES = ["=SUM(1)", "+1", "-a", "@a", "'=a", "a=1"]
CELLS = ["'=SUM(1)", "'+1", "'-a", "'@a", "''=a", "a=1"]


def test_text_in_a_score_table_is_no_formula(tmp_path):
    path = tmp_path / "scores.csv"
    write_results(path, {}, [{"pair": name, "=b": -1.5, "set": Path("=c")} for name in NAMES])
    header, *rows = csv.reader(path.read_text().splitlines())
    assert header == ["pair", "'=b", "set"]
    assert rows == [[cell, "-1.5", "'=c"] for cell in CELLS]
    assert read_names(path) == NAMES
    write_results(tmp_path / "scores.json", {"pair": NAMES[0]}, [])
    assert json.loads((tmp_path / "scores.json").read_text()) == {"pair": NAMES[0]}


@pytest.mark.parametrize("file, cells", [("bad.csv", CELLS), ("bad.txt", NAMES)])
def test_a_list_of_names_reads_back(file, cells, tmp_path):
    write_names(tmp_path / file, NAMES, as_json=False)
    assert list(csv.reader((tmp_path / file).read_text().splitlines())) == [[it] for it in cells]
    assert read_names(tmp_path / file) == NAMES


ODD = ["take #2", "take # 2", "#2", "hall, night", "hall;night", 'hall "b"', '"hall"', "scene"]


@pytest.mark.parametrize("file", ["bad.txt", "bad.csv"])
@pytest.mark.parametrize("name", ODD)
def test_a_written_list_excludes_its_scene_and_no_other(name, file, tmp_path):
    write_names(tmp_path / file, [name], as_json=False)
    assert kept_rows(["take", "hall", name, "night"], tmp_path / file) == [0, 1, 3]


LISTS = {
    "comments.txt": "# too dark\nKüche  # and blurred\n\nday/1\n".encode(),
    "ls.txt": "Küche/\n./day/1/\n".encode(),
    "windows.txt": ".\\Küche\r\nday\\1\r\n".encode("utf-16"),
    "excel.csv": "reason;scene\r\ndark;Küche\r\nblurred;day/1\r\n".encode("cp1252"),
    "scores.csv": "pair,epe\nKüche,3.5\nday/1,9\n".encode("utf-8-sig"),
    "tabs.txt": "Küche\tdark\nday/1\tblurred\n".encode(),
}


@pytest.mark.parametrize("file", LISTS)
def test_lists_as_people_and_their_programs_write_them(file, tmp_path):
    (tmp_path / file).write_bytes(LISTS[file])
    assert kept_rows(["day/1", "day/2", "Küche"], tmp_path / file) == [1]


@pytest.mark.parametrize("text", ["a.png\nb.png\n", "a\nb\n"], ids=["none", "all"])
def test_a_list_that_excludes_none_or_all_is_refused(text, tmp_path):
    (tmp_path / "bad.txt").write_text(text)
    with pytest.raises(ValueError, match=r"bad\.txt"):
        kept_rows(["a", "b"], tmp_path / "bad.txt")


def test_a_list_may_be_empty_or_name_the_scenes_of_other_sets_too(tmp_path):
    path = tmp_path / "bad.txt"
    path.write_text("")
    assert kept_rows(["a", "b"], path) == [0, 1]
    path.write_text("a\nother\n")
    assert kept_rows(["a", "b"], path) == [1]
    assert kept_rows(["b", "c"], path, is_shared=True) == [0, 1]


@pytest.mark.parametrize("odd", ["yard\tnorth", "yard\nnorth", os.fsdecode(b"K\xfcche")])
@pytest.mark.parametrize("file", ["{}/left.png", "hall/{}.png"])
def test_a_name_that_no_list_can_hold_is_refused(file, odd, tmp_path):
    write_bytes(tmp_path / file.format(odd))
    with pytest.raises(ValueError, match=re.escape(repr(odd)[1:-1])) as found:
        storage.walk(tmp_path)
    assert str(found.value).isprintable()


def test_other_odd_names_are_listed(tmp_path):
    """A Mac stores a folder's icon as `Icon` and a carriage return."""
    files = ["Icon\r", os.fsdecode(b"K\xfcche.txt"), "Küche 照/a b.png"]
    for file in files:
        write_bytes(tmp_path / file)
    assert storage.walk(tmp_path)[0] == sorted(files)


def test_a_name_that_ends_in_a_space_can_be_excluded(tmp_path):
    write_names(tmp_path / "bad.txt", ["a "], as_json=False)
    assert kept_rows(["a ", "b"], tmp_path / "bad.txt") == [1]


def test_an_index_keeps_the_spaces_that_a_folder_has(tmp_path):
    for name in ("a ", " b", "c"):
        (tmp_path / name).mkdir()
    (tmp_path / ".index.txt").write_text("a \n b\n c  \n \n")
    assert readers.read_index(tmp_path) == ["a ", " b", "c"]
