"""Progress bars are for terminals. A log file gets plain lines."""

import re
import threading
from types import SimpleNamespace
from unittest import mock

import pytest
import runs

from common import bars, dist, watch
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


@pytest.fixture
def hurried(monkeypatch):
    """Returns a function that runs one round of the background thread, 30 seconds later."""
    clock = mock.Mock(return_value=0.0)
    monkeypatch.setattr(bars, "monotonic", clock)
    monkeypatch.setattr(bars, "_state", bars._state | {"line": 0.0, "step": watch.mark["step"]})
    monkeypatch.setattr(bars, "_start_thread", lambda: None)

    def wait(seconds=30):
        clock.return_value += seconds
        bars._tick()

    with bars._ticking:  # holds up the real thread
        yield wait


def test_a_long_item_leaves_a_line_every_30_seconds(hurried, capsys):
    for item in progress_bar("ab", "evaluate", unit="scene"):
        with bars.phase(f"score {item}"):
            hurried(29)
            hurried(1)
    first, second = capsys.readouterr().err.splitlines()
    assert first == "evaluate: 0 of 2 scenes; score a, 00:30 elapsed in total"
    assert re.fullmatch(
        r"evaluate: 1 of 2 scenes, \S+ left; score b, 01:00 elapsed in total", second
    )
    hurried()
    assert capsys.readouterr().err == ""


def test_a_command_is_never_silent_unless_it_makes_steps(hurried, capsys, monkeypatch):
    def main():
        hurried()
        monkeypatch.setitem(watch.mark, "step", watch.mark["step"] + 1)
        hurried()
        hurried()

    dist.run(main)
    hurried()
    lines = ["still working, 00:30 elapsed in total", "still working, 01:30 elapsed in total"]
    assert capsys.readouterr().err.splitlines() == lines


def test_many_short_bars_leave_a_line(hurried, capsys):
    """The silence counts from the last line, and the total from the start of the command."""
    hurried(100)
    last_line_at = []
    with bars.heartbeat():
        for done, name in enumerate("abcdef"):
            with progress_bar(None, name, 9, unit="frame") as bar:
                bar.update(done)
                hurried(12)
            last_line_at.append(bars._state["line"])
    assert last_line_at == [0, 0, 136, 136, 136, 172]
    assert re.sub(r", \S+ left", "", capsys.readouterr().err).splitlines() == [
        "c: 2 of 9 frames, 00:36 elapsed in total",
        "f: 5 of 9 frames, 01:12 elapsed in total",
    ]


def test_a_terminal_shows_a_long_phase_and_erases_it(hurried, capsys, monkeypatch):
    monkeypatch.setattr("sys.stderr.isatty", lambda: True, raising=False)
    with bars.phase("export"):
        hurried(1)
        assert capsys.readouterr().err == ""
        hurried(5)
        assert re.search(r"export: \d\d:\d\d\r", capsys.readouterr().err)
    assert not (erased := capsys.readouterr().err).strip() and " " * len("export: 00:00") in erased


def test_the_thread_prints_while_the_main_one_is_busy(monkeypatch):
    printed = threading.Event()
    monkeypatch.setattr(bars, "_SILENCE", 0)
    monkeypatch.setattr(bars.tqdm, "write", lambda *_: printed.set())
    with bars.phase("export"):
        assert printed.wait(60)


def test_a_tee_needs_no_isatty(monkeypatch):
    written = []
    monkeypatch.setattr("sys.stderr", SimpleNamespace(write=written.append, flush=lambda: None))
    with bars.phase("open"):
        assert list(progress_bar(range(3), "count")) == [0, 1, 2]
    assert not "".join(written)


def test_only_the_first_rank_has_bars(monkeypatch):
    for rank in "01":
        monkeypatch.setenv("RANK", rank)
        with progress_bar(range(2), "match images") as bar:
            assert bar.disable == (rank == "1")
