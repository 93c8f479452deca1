import sys

from .runtime import memory

sys.modules[__name__] = memory
