import sys

from .formats import agreement

sys.modules[__name__] = agreement
