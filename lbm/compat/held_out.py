import sys

from .formats import held_out

sys.modules[__name__] = held_out
