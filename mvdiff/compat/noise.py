import sys

from .training import noise

sys.modules[__name__] = noise
