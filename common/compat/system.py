import sys

from .runtime import system

sys.modules[__name__] = system
