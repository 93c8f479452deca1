import sys

from .formats import instances

sys.modules[__name__] = instances
