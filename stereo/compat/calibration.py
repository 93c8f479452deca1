import sys

from .formats import calibration

sys.modules[__name__] = calibration
