import sys

from .zoo import convert

sys.modules[__name__] = convert
