"""A user's names stay text in the table of a model card."""

import html
import re

import pytest

from common.tools.publish import _score_blocks


def row_for(name: str, metric: str) -> list[str]:
    found = {"samples": 2, "now": {metric: 1.5}, "before": {}}
    blocks = _score_blocks({"step": 1, "share": 0, "sets": {name: found}}, [])
    header, _, row = [line for line in "\n".join(blocks).split("\n") if line.startswith("|")]
    assert row.count("|") == header.count("|")
    return [cell.strip() for cell in row.split("|")[1:-1]]


@pytest.mark.parametrize("name", ["day|night", "a\\|b", "day\nnight", "<b>", "*a*", "[a](b)"])
def test_a_name_is_one_cell_without_markup(name):
    cells = row_for(name, name)
    for cell in (cells[0], cells[2]):
        assert not re.search(r"[<*\[]", re.sub(r"\\.", "", cell))
        assert html.unescape(re.sub(r"\\(.)", r"\1", cell)) == name.replace("\n", " ")


def test_ordinary_names_are_written_as_they_are():
    assert row_for("Küche_2 (day)", "abs_rel") == ["Küche_2 (day)", "2", "abs_rel", "", "1.5"]
