import sys

from . import loss

sys.modules[__name__] = loss
