import sys

from .formats import masks

sys.modules[__name__] = masks
