import sys

from ..training import pi3x_loss

sys.modules[__name__] = pi3x_loss
