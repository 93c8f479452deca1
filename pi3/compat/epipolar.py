import sys

from .formats import epipolar

sys.modules[__name__] = epipolar
