import sys

from .formats import sampling

sys.modules[__name__] = sampling
