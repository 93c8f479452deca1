import sys

from ..training import pi3x_conditions

sys.modules[__name__] = pi3x_conditions
