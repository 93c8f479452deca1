import sys

from .inference import masks

sys.modules[__name__] = masks
