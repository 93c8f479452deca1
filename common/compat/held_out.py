import sys

from .sets import held_out

sys.modules[__name__] = held_out
