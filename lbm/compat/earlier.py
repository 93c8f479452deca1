import sys

from .training import old_runs

sys.modules[__name__] = old_runs
