"""`python held.py STEP lbm/train.py ...`: a training that waits in a step until it is told to stop,
so that a test needs neither luck nor a busy CPU. A requeued job does not wait.
"""

import os
import runpy
import sys
import time
from itertools import count
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from common.state import StepGuard

held_step, *sys.argv = sys.argv[1:]
steps = count(1)
check = StepGuard.check


def wait_and_check(guard, *arguments) -> None:
    if next(steps) == int(held_step) and "SLURM_RESTART_COUNT" not in os.environ:
        os.write(1, b"HELD\n")
        while not guard.told_to_stop:
            time.sleep(0.1)
    check(guard, *arguments)


StepGuard.check = wait_and_check
runpy.run_path(sys.argv[0], run_name="__main__")
