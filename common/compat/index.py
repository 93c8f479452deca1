import sys

from .files import index

sys.modules[__name__] = index
