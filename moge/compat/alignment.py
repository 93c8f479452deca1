import sys

from .nets import alignment

sys.modules[__name__] = alignment
