import sys

from .formats import layouts

sys.modules[__name__] = layouts
