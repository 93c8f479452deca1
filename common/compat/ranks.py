import sys

from .training import rank_check

sys.modules[__name__] = rank_check
