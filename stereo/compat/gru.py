import sys

from .nets import gru

sys.modules[__name__] = gru
