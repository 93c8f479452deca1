import sys

from .formats import cache

sys.modules[__name__] = cache
