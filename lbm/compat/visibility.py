import sys

from .training import visibility

sys.modules[__name__] = visibility
