import sys

from .formats import clips

sys.modules[__name__] = clips
