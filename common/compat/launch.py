import sys

from .training import launch_log

sys.modules[__name__] = launch_log
