"""The short form of tests/stress/fuzz.py: damaged files of every kind, read by every reader."""

import json

import pytest
from runs import run


@pytest.mark.expensive
@pytest.mark.parametrize("part", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_damaged_files_are_refused_by_name_and_do_no_harm(tmp_path, part):
    words = f"--rounds 1 --examples 10 --seed {part}".split()
    output = run("tests/stress/fuzz.py", *words, "--keep", tmp_path / "findings")
    counts = json.loads(output.splitlines()[-1])
    assert counts["findings"] == [], output
    assert counts["readers"] >= 30 and counts["files"] >= 200
