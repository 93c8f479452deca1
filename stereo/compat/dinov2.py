import sys

from .nets import dinov2

sys.modules[__name__] = dinov2
