"""A test that times out ends the processes that it has started."""

import shutil
from pathlib import Path

import forks
import pytest
from runs import ROOT, run

HANGING = """
import subprocess, time
import forks, pytest

ORPHAN = "setsid sleep 60 > /dev/null 2>&1 & echo $! >> pids; exec sleep 60"

@pytest.mark.timeout(2, func_only=True)
def test_pytest_gives_up(tmp_path):
    script = forks.start("-c", "import time; time.sleep(60)", output=tmp_path / "output")
    print(script.pid, file=open("pids", "a"), flush=True)
    subprocess.run(ORPHAN, shell=True)

def test_subprocess_gives_up():
    subprocess.run(ORPHAN, shell=True, timeout=1)
"""


@pytest.mark.expensive
def test_neither_an_orphan_nor_a_forked_script_outlives_a_timeout(tmp_path):
    (tmp_path / "test_hanging.py").write_text(HANGING)
    shutil.copy(ROOT / "tests" / "conftest.py", tmp_path)
    options = ["-c", ROOT / "pyproject.toml", "-p", "no:cacheprovider", "test_hanging.py"]
    output = run("-m", "pytest", *options, cwd=tmp_path, code=1, PYTHONPATH=str(ROOT))
    assert "2 failed" in output
    pids = [int(it) for it in Path(tmp_path, "pids").read_text().split()]
    assert len(pids) == 3
    assert [pid for pid in pids if forks.is_alive(pid)] == []
