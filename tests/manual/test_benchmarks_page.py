"""docs/benchmarks.md says what the folders' benchmarks.yaml say."""

import re

import pytest
from runs import ROOT

from common.scoring.benchmarks import read_protocols

PAGE = ROOT / "docs" / "benchmarks.md"
SYSTEMS = [path.parents[1].name for path in sorted(ROOT.glob("*/configs/benchmarks.yaml"))]


@pytest.mark.parametrize("system", SYSTEMS)
def test_tables_have_the_published_numbers(system):
    section = PAGE.read_text().split(f"\n## {system}\n")[1].split("\n## ")[0]
    assert "**No number on this page has been reproduced here yet.**" in PAGE.read_text()
    rows = dict(re.findall(r"^\| `--benchmark (\S+) (.*)", section, re.M))
    protocols = read_protocols(ROOT / system / "configs" / "benchmarks.yaml")
    assert rows.keys() == {name for name in protocols if "published" in protocols[name]}
    for name, row in rows.items():
        *_, cell, _ = row.split("|")
        entries = protocols[name].published.values()
        published = {value for entry in entries for value in entry.scores.values()}
        numbers = re.findall(r"\d+\.\d+", re.sub(r"\(.*?\)", "", cell))
        assert numbers and set(map(float, numbers)) <= published, name
        is_marked = "second hand" in cell or "All numbers are **second hand**" in section
        assert is_marked == any("second hand" in entry.source for entry in entries)
    assert all(f"{name}`" in section for name in protocols.keys() - rows.keys())
