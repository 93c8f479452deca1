import sys

from .nets import hourglass

sys.modules[__name__] = hourglass
