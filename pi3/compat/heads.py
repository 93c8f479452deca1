import sys

from .nets import heads

sys.modules[__name__] = heads
