"""`python held.py STEP lbm/train.py ...`: a training that waits after STEP steps until it is told
to stop, so that a test needs neither luck nor a busy CPU. A requeued job does not wait.
"""

import os
import runpy
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from common import dist, stop

held_step, *sys.argv = sys.argv[1:]
seed_step = dist.seed_step


def wait_and_seed(seed: int, step: int) -> None:
    if step == int(held_step) and "SLURM_RESTART_COUNT" not in os.environ:
        os.write(1, b"HELD\n")
        while not stop.requested.is_set():
            time.sleep(0.1)
    seed_step(seed, step)


dist.seed_step = wait_and_seed
runpy.run_path(sys.argv[0], run_name="__main__")
