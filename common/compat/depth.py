import sys

from .files import depth

sys.modules[__name__] = depth
