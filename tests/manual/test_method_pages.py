"""FOLDER/docs/method.md: the names in its table, and what GitHub can render."""

import re
from functools import reduce
from importlib import import_module
from pathlib import Path

import pytest
from runs import ROOT

from common.config import flatten, read

pytestmark = [
    pytest.mark.rule,
    pytest.mark.parametrize("folder", ["lbm", "stereo", "moge", "pi3", "mvdiff"]),
]


def page_of(folder: str) -> Path:
    return ROOT / folder / "docs" / "method.md"


def table_of(folder: str) -> list[list[str]]:
    """The rows [term, code, config] of the table from the paper to the code."""
    section = page_of(folder).read_text("utf-8").split(" to the code\n\n")[1].split("\n\n")[0]
    return [line.split("|")[1:-1] for line in section.splitlines()[2:]]


def test_both_readmes_link_the_page(folder: str):
    for home in (ROOT, ROOT / folder):
        links = re.findall(r"\]\(([^)#]+)", (home / "README.md").read_text("utf-8"))
        assert page_of(folder) in [home / link for link in links]


def test_each_name_is_defined_in_the_file_that_it_links(folder: str):
    for term, code, _ in table_of(folder):
        links = re.findall(r"\[`([\w.]+)`\]\(\.\./([\w/]+)\.py\)", code)
        assert 0 < len(links) == code.count("["), term
        for name, file in links:
            module = f"{folder}.{file.replace('/', '.')}".removesuffix(".__init__")
            found = reduce(getattr, name.split("."), import_module(module))
            assert found.__module__ == module, name


def test_config_keys_exist(folder: str):
    files = ["v1.json", "v2.json"] if folder == "moge" else ["default.yaml"]
    known = set()
    for file in files:
        known |= {f"{key}." for key in flatten(read(ROOT / folder / "configs" / file))}
    named = re.findall(r"`(.+?)`", " ".join(config for _, _, config in table_of(folder)))
    assert len(named) > 5
    for name in named:  # a key, or a section of keys
        assert any(key.startswith(f"{name}.") for key in known), name


def test_the_page_renders_on_github_and_cites_the_paper(folder: str):
    text = page_of(folder).read_text("utf-8")
    assert r"\operatorname" not in text  # GitHub refuses it
    prose = re.sub(r"^```.*?^```", "", text, flags=re.M | re.S)
    assert "$" not in re.sub(r"\$`[^`|\n]+`\$", "", prose)
    paper = re.findall(r"arxiv\.org/abs/([\d.]+)", (ROOT / folder / "README.md").read_text("utf-8"))
    assert re.findall(r"arXiv:([\d.]+)", text) == paper
