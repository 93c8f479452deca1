"""Runs that released versions have stored in tests/released."""

import json
import shutil
from pathlib import Path

import pytest
import runs
import surface
from archives import find_archive
from runs import ROOT

HERE = ROOT / "tests" / "released"
# How much losses may differ among processors. Those of an EPYC and a Xeon, with all their
# instructions and without, differ by up to 0.02 % in the first step. After it by 0.6 %, in stereo:
# where a gradient is nearly 0, its rounding decides the way that Adam goes.
ROUNDING = {"3": 1e-3, "4": 2e-2}


def stored_run(version: str, system: str, data: Path, home: Path, run: str = "stored") -> list[str]:
    """Unpack a run of this version's kind to home/run; returns the words of its command."""
    shutil.copytree(find_archive(version, system, "stored").parent, home)
    surface.unpack(home, home, data, run)
    return surface.filled((home / "command.txt").read_text(), home, data, home / "run")


def check_third_step(home: Path) -> None:
    expected = json.loads((home / "losses.json").read_text())["3"]
    assert runs.metrics(home / "run")[3]["loss/loss"] == pytest.approx(expected, rel=ROUNDING["3"])
