"""Odd names survive score tables, lists of names and moge's index, and are never formulas."""

import csv
import json
from pathlib import Path

import pytest

from common.tools.results import write_results
from common.files.tables import read_names
from common.files.tables import kept_rows
from common.tools.check import write_names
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


@pytest.mark.parametrize("file, lines", [("bad.csv", CELLS), ("bad.txt", NAMES)])
def test_a_list_of_names_reads_back(file, lines, tmp_path):
    write_names(tmp_path / file, NAMES, as_json=False)
    assert (tmp_path / file).read_text().splitlines() == lines
    assert read_names(tmp_path / file) == NAMES


def test_a_name_that_ends_in_a_space_can_be_excluded(tmp_path):
    write_names(tmp_path / "bad.txt", ["a "], as_json=False)
    assert kept_rows(["a ", "b"], tmp_path / "bad.txt") == [1]


def test_an_index_keeps_the_spaces_that_a_folder_has(tmp_path):
    for name in ("a ", " b", "c"):
        (tmp_path / name).mkdir()
    (tmp_path / ".index.txt").write_text("a \n b\n c  \n \n")
    assert readers.read_index(tmp_path) == ["a ", " b", "c"]
