import sys

from .nets import cost_volume

sys.modules[__name__] = cost_volume
