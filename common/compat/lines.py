import sys

from .files import lines

sys.modules[__name__] = lines
