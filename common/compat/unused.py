import sys

from .training import unused_heads

sys.modules[__name__] = unused_heads
