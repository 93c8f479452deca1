import sys

from .formats import codes

sys.modules[__name__] = codes
