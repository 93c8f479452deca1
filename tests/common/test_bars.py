"""Progress bars are for terminals. A log file gets plain lines."""

import re
from types import SimpleNamespace

import pytest
import runs

from common import bars
from common.bars import progress_bar


def test_a_short_job_leaves_nothing_in_a_log(capsys):
    assert list(progress_bar(range(3), "count", unit="scene")) == [0, 1, 2]
    assert capsys.readouterr() == ("", "")


def test_a_long_job_leaves_plain_lines(capsys, monkeypatch):
    monkeypatch.setattr(bars, "_LOG_EVERY", 1e-9)
    for _ in progress_bar("ab", "outer", unit="video"):
        with progress_bar(None, "inner", unit="file", delay=1) as bar:
            bar.update(5)
    lines = ["inner: 5 files", "outer: 1 of 2 videos, 00:00 left"]
    lines += ["inner: 5 files", "outer: 2 of 2 videos, 00:00 left"]
    assert re.sub(r"\d\d:\d\d", "00:00", capsys.readouterr().err) == "\n".join(lines) + "\n"
    assert list(progress_bar("ab", "silent", disable=True)) == ["a", "b"]
    assert capsys.readouterr().err == ""


def test_a_terminal_gets_a_bar(capsys, monkeypatch):
    monkeypatch.setattr("sys.stderr.isatty", lambda: True, raising=False)
    list(progress_bar(range(3), "count", disable=False))
    assert "\rcount: 100%|" in capsys.readouterr().err


@pytest.mark.expensive
def test_synth_leaves_no_bar_in_a_log(tmp_path):
    output = runs.script("-m", "synth", "moge", tmp_path, "--scenes", "1", "--size", "16x16")
    assert (tmp_path / "train" / "0000").is_dir() and "\r" not in output


@pytest.mark.rule
def test_no_script_makes_a_bar_of_its_own():
    folders = ("lbm", "stereo", "moge", "pi3", "mvdiff", "common", "synth", "bench", "demo")
    sources = [path for name in folders for path in (runs.ROOT / name).rglob("*.py")]
    makes_bar = re.compile(r"\b(tqdm|trange)\((?!disable=True\))|partial\(tqdm|\(tqdm\):")
    found = {path.name for path in sources if makes_bar.search(path.read_text())}
    assert found == {"bars.py"}


def test_a_tee_needs_no_isatty(monkeypatch):
    written = []
    monkeypatch.setattr("sys.stderr", SimpleNamespace(write=written.append, flush=lambda: None))
    assert list(progress_bar(range(3), "count")) == [0, 1, 2]
    assert not "".join(written)


def test_only_the_first_rank_has_bars(monkeypatch):
    for rank in "01":
        monkeypatch.setenv("RANK", rank)
        with progress_bar(range(2), "match images") as bar:
            assert bar.disable == (rank == "1")
