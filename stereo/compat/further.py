import sys

from .formats import extra_keys

sys.modules[__name__] = extra_keys
