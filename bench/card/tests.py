"""The tests of tests/gpu/, and those marked `gpu`, on the real card.

python -m bench.card.tests scripts|marked
"""

import sys
from importlib.util import find_spec

from common.system import cores

from .commands import start
from .processes import ROOT
from .turns import Result, folder, is_small, run_part, scratch

_REHEARSED = "position_embedding or inherited_garbage"


def tests_part(which: str) -> Result:
    if not find_spec("pytest"):
        sys.exit("error: the tests need pytest: run pip install pytest pytest-xdist")
    words = ["-m", "pytest", "-p", "no:cacheprovider", "--basetemp", scratch() / "tests"]
    processes = max(1, min(6, cores() // 3)) if which == "scripts" else 1
    if processes > 1 and find_spec("xdist"):
        words += ["-n", processes, "--dist", "worksteal"]
    if which == "scripts":
        words += ["tests/gpu", "--real-gpu", "-m", "not slow and not gpu"]
        words += ["-k", "test_on_the_gpu and small_parts"] if is_small() else []
    else:  # only these files are collected, as others need more packages
        files = sorted((ROOT / "tests").rglob("test_*.py"))
        words += [it for it in files if "pytest.mark.gpu" in it.read_text(encoding="utf-8")]
        words += ["-m", "gpu", *(["-k", _REHEARSED] if is_small() else [])]
    log = folder() / "pytest.txt"
    code = start(words, log).wait()
    summary = log.read_text(encoding="utf-8", errors="replace").strip().splitlines()[-1]
    return {"error" if code or "skipped" in summary else "text": summary}


if __name__ == "__main__":
    run_part(tests_part)
