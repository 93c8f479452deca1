import sys

from .runtime import errors

sys.modules[__name__] = errors
