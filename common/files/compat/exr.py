import sys

from . import depth

sys.modules[__name__] = depth
