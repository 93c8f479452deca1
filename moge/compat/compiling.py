import sys

from .training import compiling

sys.modules[__name__] = compiling
