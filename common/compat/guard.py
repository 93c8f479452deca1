import sys

from . import state

sys.modules[__name__] = state
