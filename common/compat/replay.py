import sys

from .training import replay

sys.modules[__name__] = replay
