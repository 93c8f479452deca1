import sys

from .runtime import gpu

sys.modules[__name__] = gpu
