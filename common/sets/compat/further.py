import sys

from . import extra_keys

sys.modules[__name__] = extra_keys
