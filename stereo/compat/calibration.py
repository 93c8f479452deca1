from .formats.calibration import *
