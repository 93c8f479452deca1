"""tests/support/forks.py, which starts the ranks of the other tests."""

import time

import forks
import pytest

# Fails on the first attempt, so that torchrun starts a second one
SOCKETS = """
import os, sys
from pathlib import Path

attempt = os.environ["TORCHELASTIC_RESTART_COUNT"]
sockets = sum(path.is_socket() for path in Path("/proc/self/fd").iterdir())
print(f"attempt {attempt}: {sockets} sockets\\n", end="", flush=True)
sys.exit(attempt == "0")
"""


@pytest.mark.expensive
def test_ranks_inherit_nothing_from_torchruns_store(tmp_path):
    """A rank with the store's sockets was forked while the store's thread ran, and may also have
    a lock that the thread held.
    """
    script = tmp_path / "sockets.py"
    script.write_text(SOCKETS)
    output = forks.start(script, ranks=2, restarts=1, output=tmp_path / "output").end()
    lines = [line for line in output.splitlines() if line.startswith("attempt")]
    assert set(lines) == {"attempt 0: 0 sockets", "attempt 1: 0 sockets"}
    assert lines.count("attempt 1: 0 sockets") == 2


def test_ranks_for_unused_restarts_end_with_torchrun(tmp_path):
    script = tmp_path / "wait.py"
    script.write_text(
        "import os, sys, time\n"
        "print('started', flush=True)\n"
        "while not os.path.exists(sys.argv[1]): time.sleep(0.01)\n"
    )
    run = forks.start(script, tmp_path / "go", ranks=1, restarts=2, output=tmp_path / "output")
    run.wait_for("started")
    family = forks.descendants(run.pid)
    (tmp_path / "go").touch()
    assert run.end().count("started") == 1
    assert len(family) == 4  # torchrun, and a rank for each attempt
    deadline = time.monotonic() + 60
    while any(map(forks.is_alive, family)):
        assert time.monotonic() < deadline
        time.sleep(0.01)
