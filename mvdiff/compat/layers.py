import sys

from .nets import blocks

sys.modules[__name__] = blocks
